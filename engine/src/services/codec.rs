//! The encoding of the services' records: their fields in the order of declaration.
//!
//! ```text
//!  number, flag, enum   a varint
//!  bytes                | length: varint | bytes ...
//!  list                 | count: varint | elements ...
//! ```

use corering_format::le::{split_wide_varint, varint_bytes};

pub trait Record: Sized {
    fn write(&self, out: &mut Vec<u8>);
    /// Reads a value from the front of `input`. Returns `None` if the bytes are invalid.
    fn read(input: &mut &[u8]) -> Option<Self>;

    fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(64);
        self.write(&mut out);
        out
    }

    fn decode(mut input: &[u8]) -> Option<Self> {
        Self::read(&mut input).filter(|_| input.is_empty())
    }
}

impl Record for u64 {
    #[inline]
    fn write(&self, out: &mut Vec<u8>) {
        varint_bytes(*self, |byte| out.push(byte));
    }

    #[inline]
    fn read(input: &mut &[u8]) -> Option<u64> {
        let number;
        (number, *input) = match *input {
            [small @ 0..0x80, rest @ ..] => (u64::from(*small), rest),
            wide => split_wide_varint(wide)?,
        };
        Some(number)
    }
}

impl Record for u32 {
    fn write(&self, out: &mut Vec<u8>) {
        u64::from(*self).write(out);
    }

    fn read(input: &mut &[u8]) -> Option<u32> {
        u64::read(input)?.try_into().ok()
    }
}

impl Record for bool {
    fn write(&self, out: &mut Vec<u8>) {
        out.push(u8::from(*self));
    }

    fn read(input: &mut &[u8]) -> Option<bool> {
        u64::read(input).filter(|number| *number <= 1).map(|number| number == 1)
    }
}

impl Record for Vec<u8> {
    fn write(&self, out: &mut Vec<u8>) {
        (self.len() as u64).write(out);
        out.extend_from_slice(self);
    }

    fn read(input: &mut &[u8]) -> Option<Vec<u8>> {
        read_bytes(input).map(<[u8]>::to_vec)
    }
}

/// Reads a field of bytes without copying it.
pub(super) fn read_bytes<'a>(input: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = usize::try_from(u64::read(input)?).ok()?;
    input.split_off(..len)
}

impl<T: Record> Record for Vec<T> {
    fn write(&self, out: &mut Vec<u8>) {
        (self.len() as u64).write(out);
        self.iter().for_each(|element| element.write(out));
    }

    fn read(input: &mut &[u8]) -> Option<Vec<T>> {
        (0..u64::read(input)?).map(|_| T::read(input)).collect()
    }
}

impl<A: Record, B: Record> Record for (A, B) {
    fn write(&self, out: &mut Vec<u8>) {
        self.0.write(out);
        self.1.write(out);
    }

    fn read(input: &mut &[u8]) -> Option<(A, B)> {
        Some((A::read(input)?, B::read(input)?))
    }
}

/// Declares a struct or an enum together with its encoding.
macro_rules! record {
    ($(#[$meta:meta])* pub struct $name:ident { $($(#[$doc:meta])* pub $field:ident: $type:ty,)* }) => {
        $(#[$meta])*
        #[derive(Clone, PartialEq, Eq, Debug)]
        pub struct $name { $($(#[$doc])* pub $field: $type,)* }

        impl $crate::services::codec::Record for $name {
            fn write(&self, out: &mut Vec<u8>) {
                $($crate::services::codec::Record::write(&self.$field, out);)*
            }

            fn read(input: &mut &[u8]) -> Option<$name> {
                Some($name { $($field: $crate::services::codec::Record::read(input)?,)* })
            }
        }
    };
    ($(#[$meta:meta])* pub enum $name:ident { $($(#[$doc:meta])* $variant:ident = $code:literal,)* }) => {
        $(#[$meta])*
        #[derive(Clone, Copy, PartialEq, Eq, Debug)]
        pub enum $name { $($(#[$doc])* $variant = $code,)* }

        impl $crate::services::codec::Record for $name {
            fn write(&self, out: &mut Vec<u8>) {
                out.push(*self as u8);
            }

            fn read(input: &mut &[u8]) -> Option<$name> {
                match input.split_off_first()? {
                    $($code => Some($name::$variant),)*
                    _ => None,
                }
            }
        }
    };
}
pub(super) use record;
