//! Records the location of a prebuilt RocksDB in the executables that link it.
//!
//! When `ROCKSDB_LIB_DIR` is set, `librocksdb-sys` links the shared library in that directory
//! instead of compiling RocksDB. This script adds the directory to the run-time search path
//! (rpath), so that the executables start without `LD_LIBRARY_PATH`. Cargo applies linker arguments
//! only to the package that emits them, so `pacsvault-node` uses this build script as well.

fn main() {
    println!("cargo::rerun-if-env-changed=ROCKSDB_LIB_DIR");
    if let Ok(directory) = std::env::var("ROCKSDB_LIB_DIR") {
        println!("cargo::rustc-link-arg=-Wl,-rpath,{directory}");
        if std::env::var("PROFILE").is_ok_and(|profile| profile == "release") {
            println!(
                "cargo::warning=this build needs the RocksDB in {directory}; unset \
                 ROCKSDB_LIB_DIR to distribute it"
            );
        }
    }
}
