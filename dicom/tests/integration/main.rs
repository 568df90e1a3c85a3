//! Integration tests of `pacsvault-dicom`.

mod bounds;
mod cases;
mod malformed;
