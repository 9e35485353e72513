//! Has no test. Selecting it keeps all libraries in cargo's graph when only some targets are built.
//! A library that both macros and programs use gets another hash if either user is missing, and the
//! engine would be compiled again.
