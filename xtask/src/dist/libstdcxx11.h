// Included in every C++ file of a release build, so that the binaries run with the libstdc++ of GCC 11.
//
// GCC 12 added a second version of `std::condition_variable::wait`, which differs only in that a
// thread can be canceled while it waits. RocksDB never cancels threads, so the first version is used.
__asm__(".symver _ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE,"
        "_ZNSt18condition_variable4waitERSt11unique_lockISt5mutexE@GLIBCXX_3.4.11");
