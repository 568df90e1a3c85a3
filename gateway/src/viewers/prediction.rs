//! Predicts which instances of a series a viewer requests next.
//!
//! Viewers load a series by Instance Number or in the order of its metadata, in either direction.
//! The prediction is therefore the neighborhood of the
//! latest request, in the order in which the last two requests are closest.

use std::collections::VecDeque;

/// The number of instances on each side of a request that are read ahead.
pub const RADIUS: usize = 28;
/// A scan is predicted in batches of this many instances, which are cheaper to fetch together.
const BATCH_INSTANCES: usize = 8;
/// The number of requested or predicted instances that are not predicted again.
const RECENT_MAX: usize = 6 * RADIUS;

/// Identifies each instance by its position in the listing.
pub struct Predictor {
    orders: [Vec<usize>; 2],
    previous: Option<usize>,
    recent: VecDeque<usize>,
}

impl Predictor {
    pub fn new(instance_numbers: &[i64]) -> Self {
        let listed: Vec<usize> = (0..instance_numbers.len()).collect();
        let mut numbered = listed.clone();
        numbered.sort_by_key(|position| instance_numbers[*position]);
        Self {
            orders: [numbered, listed],
            previous: None,
            recent: VecDeque::new(),
        }
    }

    /// Records a request, and returns the instances to read now, nearest first.
    pub fn advance(&mut self, requested: usize) -> Vec<usize> {
        self.remember(requested);
        let near = self
            .neighbors(requested, RADIUS + 1 - BATCH_INSTANCES)
            .unwrap_or_default();
        let mut predicted = Vec::new();
        if near.iter().any(|position| !self.recent.contains(position)) {
            predicted = self.neighbors(requested, RADIUS).unwrap_or_default();
            predicted.retain(|position| self.remember(*position));
        }
        self.previous = Some(requested);
        predicted
    }

    /// Excludes an instance from the next predictions. Returns false if it was already excluded.
    pub fn remember(&mut self, position: usize) -> bool {
        let is_new = !self.recent.contains(&position);
        if is_new {
            self.recent.truncate(RECENT_MAX - 1);
            self.recent.push_front(position);
        }
        is_new
    }

    fn neighbors(&self, requested: usize, radius: usize) -> Option<Vec<usize>> {
        let previous = self.previous?;
        let candidates = self.orders.iter().filter_map(|order| {
            let rank_of = |position| order.iter().position(|other| *other == position);
            let rank = rank_of(requested)?;
            Some((rank.abs_diff(rank_of(previous)?), rank, order))
        });
        let (distance, rank, order) = candidates.min_by_key(|(distance, ..)| *distance)?;
        let neighbors = (1..=radius)
            .flat_map(|step| [rank.checked_add(step), rank.checked_sub(step)])
            .filter_map(|rank| order.get(rank?).copied());
        (1..=RADIUS)
            .contains(&distance)
            .then(|| neighbors.collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_instance_of_a_scan_is_predicted_once() {
        let numbers: Vec<i64> = (0..500).map(|position| position * 37 % 500).collect();
        for forward in Predictor::new(&numbers).orders {
            let backward = forward.iter().rev().copied().collect();
            for scan in [forward, backward] {
                let mut predictor = Predictor::new(&numbers);
                let predicted = scan
                    .iter()
                    .flat_map(|position| predictor.advance(*position));
                assert_eq!(predicted.collect::<Vec<_>>(), scan[2..]);
            }
        }
    }

    #[test]
    fn scattered_requests_cause_no_reads() {
        let mut predictor = Predictor::new(&[0; 500]);
        for position in [0, 250, 250, 100, 499] {
            assert!(predictor.advance(position).is_empty());
        }
    }
}
