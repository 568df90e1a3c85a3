//! Recognizes heavy packet loss in a rapid series of pings.
//!
//! TCP hides a lost packet, but the ping then stalls for a retransmission timeout while its
//! neighbors are prompt. A saturated link also drops packets, so the kernel's retransmission count
//! cannot distinguish the two. Its queue, however, delays consecutive pings by similar amounts.

use std::{collections::VecDeque, time::Duration};

use pacsvault_model::{ids::NodeId, layout::Node};

/// A ping that is delayed by no more than this has found the queue empty.
pub(super) const PROMPT_DELAY_MAX: Duration = Duration::from_millis(40);
/// Somewhat less than the shortest retransmission timeout of Linux, which is 200 ms.
pub(super) const STALL_DELAY_MIN: Duration = Duration::from_millis(150);
const WINDOW_PINGS: usize = 64;
/// A window has about 15 losses if 20% of the packets are dropped, and about 1 if 1% are.
const LOSSY_LOSSES_MIN: usize = 10;
/// A lossy link has recovered when its window has no more than this.
const CLEAN_LOSSES_MAX: usize = 2;
/// A test ends after this many pings without a stall.
const TEST_PINGS: u32 = 16;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Ping {
    Prompt,
    Queued,
    /// A stall directly after a prompt ping.
    Lost,
    /// Any other stall. One interruption stalls many pings, but counts as only one loss.
    Stalled,
}

/// The recent pings to the nodes of one site.
#[derive(Default)]
pub(super) struct LossDetector {
    /// Newest first.
    window: VecDeque<(NodeId, Ping)>,
    wanted_pings: u32,
    is_lossy: bool,
}

impl LossDetector {
    pub fn examine(&mut self) {
        self.wanted_pings = TEST_PINGS;
    }

    pub fn wants_ping(&self) -> bool {
        self.wanted_pings > 0
    }

    /// Records a ping that took `delay` longer than on the idle link.
    pub fn record(&mut self, node: &Node, delay: Duration) {
        self.wanted_pings = self.wanted_pings.saturating_sub(1);
        let ping = if delay <= PROMPT_DELAY_MAX {
            Ping::Prompt
        } else if delay < STALL_DELAY_MIN {
            Ping::Queued
        } else if matches!(self.window.front(), Some((_, Ping::Prompt))) {
            self.examine();
            Ping::Lost
        } else {
            Ping::Stalled
        };
        self.window.truncate(WINDOW_PINGS - 1);
        self.window.push_front((node.id, ping));
        if self.is_lossy && self.losses() <= CLEAN_LOSSES_MAX {
            tracing::info!(site = %node.site, "link is no longer impaired by packet loss");
            self.is_lossy = false;
        } else if !self.is_lossy && ping == Ping::Lost && self.confirms_loss() {
            tracing::warn!(site = %node.site, "link is impaired by packet loss");
            self.is_lossy = true;
        }
    }

    pub fn losses(&self) -> usize {
        self.count(Ping::Lost)
    }

    /// Returns whether there are losses that a queue does not explain.
    pub fn is_suspect(&self) -> bool {
        let losses = self.losses();
        self.is_lossy || (losses > CLEAN_LOSSES_MAX && self.count(Ping::Queued) <= losses)
    }

    pub fn is_lossy(&self) -> bool {
        self.is_lossy
    }

    /// Returns whether there are many losses, which one overloaded node does not explain.
    fn confirms_loss(&self) -> bool {
        let is_lossy_without = |node: NodeId| {
            let mut others = self.window.iter().filter(|(id, _)| *id != node).peekable();
            others.peek().is_none()
                || others.filter(|(_, ping)| *ping == Ping::Lost).count() > CLEAN_LOSSES_MAX
        };
        self.losses() >= LOSSY_LOSSES_MIN
            && self.is_suspect()
            && self.window.iter().all(|(node, _)| is_lossy_without(*node))
    }

    fn count(&self, kind: Ping) -> usize {
        self.window.iter().filter(|(_, ping)| *ping == kind).count()
    }
}
