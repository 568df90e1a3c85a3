//! The definition of a fuzz target, and the helpers that targets share.

/// A parser together with examples of its input.
pub struct Target {
    pub name: &'static str,
    /// Parses one input, and returns whether it was accepted.
    pub run: fn(&[u8]) -> bool,
    /// Returns the inputs from which mutation starts.
    pub seeds: fn() -> Vec<Vec<u8>>,
}

/// Runs a future that may use Tokio's timers.
pub(crate) fn block_on<T>(future: impl Future<Output = T>) -> T {
    thread_local! {
        static RUNTIME: tokio::runtime::Runtime = tokio::runtime::Builder::new_current_thread()
            .enable_time()
            .build()
            .expect("a runtime");
    }
    RUNTIME.with(|runtime| runtime.block_on(future))
}

pub(crate) fn to_seeds<T: AsRef<[u8]>>(inputs: &[T]) -> Vec<Vec<u8>> {
    inputs.iter().map(|input| input.as_ref().to_vec()).collect()
}

/// Splits `input` into pieces, as a network would. The piece size depends on the input.
pub(crate) fn pieces(input: &[u8]) -> Vec<bytes::Bytes> {
    let piece_bytes = 1 + input.len() % 97;
    input
        .chunks(piece_bytes)
        .map(bytes::Bytes::copy_from_slice)
        .collect()
}
