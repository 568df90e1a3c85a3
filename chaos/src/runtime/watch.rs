//! A watch channel that stores the latest value and wakes its waiters in the order in which they
//! started to wait.
//!
//! # Invariants
//!
//! - The version stored with the value increases with every change.
//! - A waiter registers before it reads the version, so it cannot miss a change.
//! - The value is never locked while waiters are woken.

use std::{
    future::poll_fn,
    ops::Deref,
    sync::Arc,
    task::{Poll, Waker},
};

use openraft_rt::{
    OptionalSend, OptionalSync, RecvError, Watch, WatchReceiver, WatchSender, watch::SendError,
};
use parking_lot::{Mutex, MutexGuard, RwLock, RwLockReadGuard};

/// The deterministic implementation of openraft's `Watch` trait.
#[derive(Debug)]
pub struct SimWatch;

#[derive(Debug)]
struct Waiters {
    wakers: Vec<(u64, Waker)>,
    next_waiter: u64,
    senders: usize,
    receivers: usize,
}

#[derive(Debug)]
struct Shared<T> {
    value: RwLock<(u64, T)>,
    waiters: Mutex<Waiters>,
}

impl<T> Shared<T> {
    fn waiters(&self) -> MutexGuard<'_, Waiters> {
        self.waiters.lock()
    }

    fn read(&self) -> RwLockReadGuard<'_, (u64, T)> {
        self.value.read()
    }

    fn modify(&self, change: impl FnOnce(&mut T) -> bool) -> bool {
        let changed = {
            let mut value = self.value.write();
            let changed = change(&mut value.1);
            value.0 += u64::from(changed);
            changed
        };
        if changed {
            self.wake_all();
        }
        changed
    }

    fn wake_all(&self) {
        let wakers = std::mem::take(&mut self.waiters().wakers);
        wakers.into_iter().for_each(|(_, waker)| waker.wake());
    }
}

/// The sending half of a watch channel.
#[derive(Debug)]
pub struct Sender<T>(Arc<Shared<T>>);

/// The receiving half of a watch channel.
#[derive(Debug)]
pub struct Receiver<T> {
    shared: Arc<Shared<T>>,
    seen_version: u64,
}

/// A read lock on the current value.
#[derive(Debug)]
pub struct Ref<'a, T>(RwLockReadGuard<'a, (u64, T)>);

impl<T> Deref for Ref<'_, T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0.1
    }
}

impl Watch for SimWatch {
    type Sender<T: OptionalSend + OptionalSync> = Sender<T>;
    type Receiver<T: OptionalSend + OptionalSync> = Receiver<T>;
    type Ref<'a, T: OptionalSend + 'a> = Ref<'a, T>;

    fn channel<T: OptionalSend + OptionalSync>(init: T) -> (Sender<T>, Receiver<T>) {
        let waiters = Waiters {
            wakers: Vec::new(),
            next_waiter: 0,
            senders: 1,
            receivers: 1,
        };
        let shared = Arc::new(Shared {
            value: RwLock::new((0, init)),
            waiters: Mutex::new(waiters),
        });
        (
            Sender(Arc::clone(&shared)),
            Receiver {
                shared,
                seen_version: 0,
            },
        )
    }
}

impl<T> Clone for Sender<T> {
    fn clone(&self) -> Self {
        self.0.waiters().senders += 1;
        Self(Arc::clone(&self.0))
    }
}

impl<T> Drop for Sender<T> {
    fn drop(&mut self) {
        let remaining = {
            let mut waiters = self.0.waiters();
            waiters.senders -= 1;
            waiters.senders
        };
        if remaining == 0 {
            self.0.wake_all();
        }
    }
}

impl<T> Clone for Receiver<T> {
    fn clone(&self) -> Self {
        self.shared.waiters().receivers += 1;
        Self {
            shared: Arc::clone(&self.shared),
            seen_version: self.seen_version,
        }
    }
}

impl<T> Drop for Receiver<T> {
    fn drop(&mut self) {
        self.shared.waiters().receivers -= 1;
    }
}

impl<T: OptionalSend + OptionalSync> WatchSender<SimWatch, T> for Sender<T> {
    fn send(&self, value: T) -> Result<(), SendError<T>> {
        if self.0.waiters().receivers == 0 {
            return Err(SendError(value));
        }
        self.0.modify(|current| {
            *current = value;
            true
        });
        Ok(())
    }

    fn send_if_modified<F>(&self, modify: F) -> bool
    where
        F: FnOnce(&mut T) -> bool,
    {
        self.0.modify(modify)
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        Ref(self.0.read())
    }

    fn subscribe(&self) -> Receiver<T> {
        self.0.waiters().receivers += 1;
        let seen_version = self.0.read().0;
        Receiver {
            shared: Arc::clone(&self.0),
            seen_version,
        }
    }
}

/// Unregisters a waiter when its wait completes or is canceled.
struct Registration<'a, T> {
    shared: &'a Shared<T>,
    waiter: u64,
}

impl<T> Drop for Registration<'_, T> {
    fn drop(&mut self) {
        let mut waiters = self.shared.waiters();
        if let Some(position) = waiters
            .wakers
            .iter()
            .position(|(waiter, _)| *waiter == self.waiter)
        {
            let removed = waiters.wakers.remove(position);
            drop(waiters);
            drop(removed);
        }
    }
}

impl<T: OptionalSend + OptionalSync> WatchReceiver<SimWatch, T> for Receiver<T> {
    async fn changed(&mut self) -> Result<(), RecvError> {
        let waiter = {
            let mut waiters = self.shared.waiters();
            waiters.next_waiter += 1;
            waiters.next_waiter
        };
        let registration = Registration {
            shared: &self.shared,
            waiter,
        };
        let seen_version = self.seen_version;
        let outcome = poll_fn(|context| {
            let closed = {
                let mut waiters = registration.shared.waiters();
                match waiters.wakers.iter_mut().find(|(id, _)| *id == waiter) {
                    Some((_, waker)) => waker.clone_from(context.waker()),
                    None => waiters.wakers.push((waiter, context.waker().clone())),
                }
                waiters.senders == 0
            };
            let version = registration.shared.read().0;
            if version != seen_version {
                Poll::Ready(Ok(version))
            } else if closed {
                Poll::Ready(Err(RecvError(())))
            } else {
                Poll::Pending
            }
        })
        .await;
        drop(registration);
        self.seen_version = outcome?;
        Ok(())
    }

    fn borrow_watched(&self) -> Ref<'_, T> {
        Ref(self.shared.read())
    }

    fn borrow_and_update(&mut self) -> Ref<'_, T> {
        let value = self.shared.read();
        self.seen_version = value.0;
        Ref(value)
    }
}
