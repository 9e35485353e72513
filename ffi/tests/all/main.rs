//! Tests of the C ABI: the header, the symbols, and C and C++ programs. They form one binary,
//! because linking the engine per module would cost more than the tests. Tests that need their own
//! process start a program.

mod care;
mod crash;
mod cursors;
mod header;
mod history;
mod matrix;
mod programs;
mod source;
mod support;
mod symbols;
