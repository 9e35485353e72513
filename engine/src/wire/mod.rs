//! The encoding of the arguments and results of remote calls (docs/internals/remote-calls.md).
//!
//! Integers are little-endian and of fixed width. Bytes and lists follow their 32-bit length. An
//! enum is a tag byte and the variant's fields; a struct is its fields.
//!
//! Guards: decoding never panics, and allocates only in proportion to the bytes that it consumes.

mod types;

use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

/// Longer times are clamped to this, about 35,000 years, so that sums of them cannot overflow.
const DURATION_MS_MAX: u64 = 1 << 50;

/// A value with an encoding. A decoded value may borrow from its input.
pub trait Wire<'a>: Sized {
    fn encode(&self, out: &mut Vec<u8>);
    /// Takes a value off the front of `input`. `None` if it is malformed.
    fn decode(input: &mut &'a [u8]) -> Option<Self>;

    fn to_wire(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(32);
        self.encode(&mut out);
        out
    }

    /// Decodes all of `input`.
    fn from_wire(mut input: &'a [u8]) -> Option<Self> {
        Self::decode(&mut input).filter(|_| input.is_empty())
    }
}

/// Implements [`Wire`] for structs, from the names of their fields.
#[doc(hidden)]
#[macro_export]
macro_rules! wire_structs {
    ($($type:ty { $($field:tt),* $(,)? })*) => {$(
        impl<'a> $crate::wire::Wire<'a> for $type {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                $($crate::wire::Wire::encode(&self.$field, out);)*
            }
            #[inline]
            fn decode(input: &mut &'a [u8]) -> Option<Self> {
                Some(Self { $($field: $crate::wire::Wire::decode(input)?),* })
            }
        }
    )*};
}

/// Implements [`Wire`] for enums, from the tag and the pattern of each variant.
#[doc(hidden)]
#[macro_export]
macro_rules! wire_enums {
    ($($type:ident $(<$($generic:ident),*>)? {
        $($tag:literal => $variant:ident $(($item:ident))? $({ $($field:ident),* })?),* $(,)?
    })*) => {$(
        impl<'a $($(, $generic: $crate::wire::Wire<'a>)*)?> $crate::wire::Wire<'a> for $type $(<$($generic),*>)? {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                match self {$(
                    Self::$variant $(($item))? $({ $($field),* })? => {
                        out.push($tag);
                        $($crate::wire::Wire::encode($item, out);)?
                        $($($crate::wire::Wire::encode($field, out);)*)?
                    }
                )*}
            }
            #[inline]
            fn decode(input: &mut &'a [u8]) -> Option<Self> {
                match *input.split_off_first()? {
                    $($tag => {
                        $(let $item = $crate::wire::Wire::decode(input)?;)?
                        Some(Self::$variant $(($item))? $({ $($field: $crate::wire::Wire::decode(input)?),* })?)
                    })*
                    _ => None,
                }
            }
        }
    )*};
}

macro_rules! integers {
    ($($type:ty),*) => {$(
        impl Wire<'_> for $type {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                out.extend_from_slice(&self.to_le_bytes());
            }
            #[inline]
            fn decode(input: &mut &[u8]) -> Option<Self> {
                Some(Self::from_le_bytes(input.split_off(..size_of::<Self>())?.try_into().ok()?))
            }
        }
    )*};
}
integers!(u16, u32, u64, u128, i32, i64);

/// Implements [`Wire`] for a type that travels as another.
macro_rules! wire_as {
    ($type:ty as $other:ty, |$this:ident| $to:expr, |$that:ident| $from:expr) => {
        impl<'a> Wire<'a> for $type {
            #[inline]
            fn encode(&self, out: &mut Vec<u8>) {
                let $this = self;
                <$other as Wire>::encode(&$to, out);
            }
            #[inline]
            fn decode(input: &mut &'a [u8]) -> Option<Self> {
                let $that = <$other as Wire>::decode(input)?;
                $from
            }
        }
    };
}
use wire_as;

wire_as!(usize as u64, |number| *number as u64, |number| number.try_into().ok());
wire_as!(bool as Option<()>, |flag| flag.then_some(()), |flag| Some(flag.is_some()));
wire_as!(Vec<u8> as &[u8], |bytes| bytes.as_slice(), |bytes| Some(bytes.to_vec()));
wire_as!(String as &[u8], |text| text.as_bytes(), |bytes| String::from_utf8(bytes.to_vec()).ok());
wire_as!(Duration as u64, |time| time.as_millis().try_into().unwrap_or(u64::MAX), |ms| {
    Some(Duration::from_millis(ms.min(DURATION_MS_MAX)))
});

wire_enums! {
    Option<T> { 0 => None, 1 => Some(value) }
    Result<T, E> { 0 => Ok(value), 1 => Err(error) }
    Bound<T> { 0 => Unbounded, 1 => Included(key), 2 => Excluded(key) }
}

impl Wire<'_> for () {
    fn encode(&self, _: &mut Vec<u8>) {}
    fn decode(_: &mut &[u8]) -> Option<()> {
        Some(())
    }
}

impl<'a> Wire<'a> for &'a [u8] {
    #[inline]
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u32).encode(out);
        out.extend_from_slice(self);
    }
    #[inline]
    fn decode(input: &mut &'a [u8]) -> Option<Self> {
        let len = u32::decode(input)? as usize;
        input.split_off(..len)
    }
}

impl<'a, T: Wire<'a>> Wire<'a> for Vec<T> {
    fn encode(&self, out: &mut Vec<u8>) {
        (self.len() as u32).encode(out);
        self.iter().for_each(|item| item.encode(out));
    }
    fn decode(input: &mut &'a [u8]) -> Option<Self> {
        let len = u32::decode(input).filter(|len| *len as usize <= input.len())?;
        (0..len).map(|_| T::decode(input)).collect()
    }
}

impl<'a, A: Wire<'a>, B: Wire<'a>> Wire<'a> for (A, B) {
    fn encode(&self, out: &mut Vec<u8>) {
        self.0.encode(out);
        self.1.encode(out);
    }
    fn decode(input: &mut &'a [u8]) -> Option<Self> {
        Some((A::decode(input)?, B::decode(input)?))
    }
}

macro_rules! pointers {
    ($($pointer:ident),*) => {$(
        impl<'a, T: Wire<'a>> Wire<'a> for $pointer<T> {
            fn encode(&self, out: &mut Vec<u8>) {
                T::encode(self, out);
            }
            fn decode(input: &mut &'a [u8]) -> Option<Self> {
                T::decode(input).map($pointer::new)
            }
        }
    )*};
}
pointers!(Arc, Box);
