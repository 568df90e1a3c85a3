//! Runs blocking reads on several threads, to hide the latency of remote storage.

use std::{
    sync::atomic::{AtomicUsize, Ordering::Relaxed},
    thread,
};

/// Returns the results of `work` in the order of `items`. After an error, no further item is started.
pub fn try_map<T: Sync, R: Send, E: Send>(
    items: &[T],
    threads_max: usize,
    work: impl Fn(&T) -> Result<R, E> + Sync,
) -> Result<Vec<R>, E> {
    let next_index = AtomicUsize::new(0);
    let run = || {
        let mut results = Vec::new();
        loop {
            let index = next_index.fetch_add(1, Relaxed);
            let Some(item) = items.get(index) else {
                return results;
            };
            let result = work(item).inspect_err(|_| next_index.store(items.len(), Relaxed));
            results.push((index, result));
        }
    };
    let mut results = thread::scope(|scope| {
        let workers = Vec::from_iter((0..threads_max.min(items.len())).map(|_| scope.spawn(run)));
        Vec::from_iter(workers.into_iter().flat_map(|worker| {
            worker
                .join()
                .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
        }))
    });
    results.sort_by_key(|(index, _)| *index);
    results.into_iter().map(|(_, result)| result).collect()
}

/// Like [`try_map`], for work that cannot fail.
pub fn map<T: Sync, R: Send>(
    items: &[T],
    threads_max: usize,
    work: impl Fn(&T) -> R + Sync,
) -> Vec<R> {
    let Ok(results) = try_map(items, threads_max, |item| {
        Ok::<_, std::convert::Infallible>(work(item))
    });
    results
}
