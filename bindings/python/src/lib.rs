//! The shared object behind `import corering`: the C code that cffi generates from corering.h and
//! the compiled methods, linked with the C ABI.
//!
//! Does not: contain any code except the module's entry point.

#![cfg(feature = "extension")]
#![allow(unsafe_code)]

use std::ffi::c_void;

// Links the functions that the C side calls.
extern crate corering as _;

unsafe extern "C" {
    fn corering_python_init() -> *mut c_void;
}

/// The entry point that Python's import calls.
///
/// # Safety
/// Called by Python with its interpreter lock held.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn PyInit__native() -> *mut c_void {
    // SAFETY: module.c defines this function as the module's entry point, so it has the same
    // contract as this one.
    unsafe { corering_python_init() }
}
