//! Integration tests of `pacsvault-media`.

mod hostile_media;
