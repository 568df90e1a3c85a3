//! The rule that distributes voters over sites. Voter selection applies it, and plans use it to
//! predict whether a quorum survives an outage.

use super::Failures;

/// The maximum number of voters. More would make every commit wait for additional followers.
pub const VOTERS_MAX: usize = 5;

/// A permitted size of the voter set.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct VoterLimits {
    /// The number of voters, which is odd.
    pub total: usize,
    /// The maximum number of voters in one site.
    pub per_site: usize,
}

impl VoterLimits {
    /// Returns the largest voter set that can be formed from the given number of candidates in each
    /// site, or `None` if there are no candidates. With three or more sites, no site has a majority.
    pub fn for_candidates(candidates: &[usize]) -> Option<Self> {
        let odd_totals = (1..=VOTERS_MAX).rev().filter(|total| total % 2 == 1);
        odd_totals
            .map(|total| Self {
                total,
                per_site: if candidates.len() >= 3 {
                    total / 2
                } else {
                    total
                },
            })
            .find(|limits| limits.voters_max(candidates).sum::<usize>() >= limits.total)
    }

    fn voters_max(self, candidates: &[usize]) -> impl Iterator<Item = usize> {
        candidates
            .iter()
            .map(move |count| self.per_site.min(*count))
    }
}

/// Returns whether `count` of `total` voters form a quorum.
pub fn is_majority(count: usize, total: usize) -> bool {
    count * 2 > total
}

/// Returns whether a quorum survives `failures`, whichever of the candidates in each site vote.
pub fn survives(candidates: &[usize], failures: Failures) -> bool {
    VoterLimits::for_candidates(candidates).is_some_and(|limits| {
        let mut voters: Vec<usize> = limits.voters_max(candidates).collect();
        voters.sort_unstable();
        let in_failed_sites: usize = voters.iter().rev().take(failures.sites.into()).sum();
        let failed = in_failed_sites + usize::from(failures.nodes);
        is_majority(limits.total.saturating_sub(failed), limits.total)
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quorum_survives_only_the_loss_of_a_minority() {
        for (candidates, sites, nodes, expected) in [
            (&[2, 2, 2][..], 1, 0, true),
            (&[2, 2, 2], 0, 2, true),
            (&[3, 3, 3], 1, 1, false),
            (&[1, 1, 1, 1, 1], 1, 1, true),
            (&[3, 3], 1, 0, false),
            (&[3, 3, 1], 1, 0, true),
            (&[4, 1, 1], 0, 2, false),
            (&[2], 0, 1, false),
        ] {
            let failures = Failures { sites, nodes };
            assert_eq!(
                survives(candidates, failures),
                expected,
                "{candidates:?} without {failures}"
            );
        }
    }
}
