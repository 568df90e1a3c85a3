//! Keeps a steady stream of small conversions from starving a large one.
//!
//! The memory budget serves any request that fits, so memory that one small conversion releases
//! goes to the next one, and enough for a large conversion may never be free. A large conversion
//! therefore takes a turn, during which new conversions wait and the running ones finish.
//!
//! # Invariants
//!
//! A conversion waits for the turns of others for at most the duration of one turn. A peer that
//! requests more memory than it can get therefore delays other conversions, but cannot block them.

use std::{pin::pin, time::Duration};

use tokio::{sync::Mutex, time::timeout};

/// Orders the memory reservations of conversions.
pub(super) struct Turns {
    current: Mutex<()>,
    /// The longest time for which a large conversion makes new conversions wait.
    duration: Duration,
}

impl Turns {
    pub(super) const fn new(duration: Duration) -> Self {
        Self {
            current: Mutex::const_new(()),
            duration,
        }
    }

    /// Awaits `reservation` after the turns of earlier large conversions have ended.
    pub(super) async fn reserve<T>(
        &self,
        is_large: bool,
        reservation: impl Future<Output = T>,
    ) -> T {
        let mut reservation = pin!(reservation);
        let turn = timeout(self.duration, self.current.lock()).await.ok();
        if let Some(_turn) = turn.filter(|_| is_large)
            && let Ok(reserved) = timeout(self.duration, &mut reservation).await
        {
            return reserved;
        }
        reservation.await
    }
}

#[cfg(test)]
mod tests {
    use futures::{FutureExt, future::pending};
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn small_conversion_waits_until_a_large_one_has_its_memory() {
        let turns = Turns::new(Duration::from_secs(3_600));
        let (release_memory, memory) = oneshot::channel::<()>();
        let mut large = pin!(turns.reserve(true, memory));
        let mut small = pin!(turns.reserve(false, async {}));
        assert!(large.as_mut().now_or_never().is_none());
        assert!(small.as_mut().now_or_never().is_none());
        release_memory.send(()).expect("the receiver exists");
        large.await.expect("the memory was released");
        small.await;
    }

    #[tokio::test]
    async fn unsatisfiable_conversion_does_not_block_others() {
        let turns = Turns::new(Duration::from_millis(1));
        let mut attack = pin!(turns.reserve(true, pending::<()>()));
        assert!(attack.as_mut().now_or_never().is_none());
        turns.reserve(false, async {}).await;
    }
}
