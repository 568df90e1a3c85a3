//! The number, names, sizes and latencies of the simulated sites.

use pacsvault_model::ids::SiteName;

use crate::rng::SimRng;

/// The maximum number of sites in a scenario. The minimum is three.
pub const SITES_MAX: usize = 5;

const LETTERS: [u8; SITES_MAX] = *b"abcde";

/// One-way latencies between sites. The shortest models sites on one campus, and the longest models
/// sites that are half a continent apart.
pub(super) const SITE_LATENCIES_MICROS: [u64; 6] = [500, 2_000, 8_000, 8_000, 25_000, 40_000];

/// Returns the letter that starts the names of the nodes in `site`.
pub fn site_letter(site: usize) -> char {
    char::from(LETTERS[site])
}

pub fn site_name(site: usize) -> SiteName {
    format!("site-{}", site_letter(site))
        .parse()
        .expect("a valid name")
}

/// Draws the number of sites, which is usually three.
pub(super) fn draw_sites(rng: &mut SimRng) -> usize {
    if rng.chance(150) {
        *rng.pick(&[4, 4, SITES_MAX])
    } else {
        3
    }
}

/// Draws an independent latency for each pair of sites. In some runs, the two directions differ by
/// up to 50%.
pub(super) fn draw_latencies(rng: &mut SimRng, sites: usize) -> Vec<Vec<u64>> {
    let base: Vec<Vec<u64>> = (0..sites)
        .map(|_| {
            (0..sites)
                .map(|_| *rng.pick(&SITE_LATENCIES_MICROS))
                .collect()
        })
        .collect();
    let asymmetric = rng.chance(300);
    let mut add_asymmetry = |micros: u64| {
        if asymmetric {
            micros + rng.below(micros / 2)
        } else {
            micros
        }
    };
    let matrix: Vec<Vec<u64>> = (0..sites)
        .map(|a| {
            (0..sites)
                .map(|b| add_asymmetry(base[a.min(b)][a.max(b)]))
                .collect()
        })
        .collect();
    latencies(sites, |a, b| matrix[a][b])
}

/// Draws the number of nodes that each site has in addition to `nodes_per_site`.
pub(super) fn draw_extra_nodes(
    rng: &mut SimRng,
    sites: usize,
    nodes_per_site: usize,
) -> [usize; SITES_MAX] {
    let mut extra = [0; SITES_MAX];
    if nodes_per_site < 4 && rng.chance(180) {
        extra[rng.index(sites)] = 1;
        if rng.chance(300) {
            extra[rng.index(sites)] += 1;
        }
    }
    extra
}

/// Builds the matrix of one-way latencies in microseconds. `between` gives the latency between two
/// different sites.
pub(crate) fn latencies(sites: usize, between: impl Fn(usize, usize) -> u64) -> Vec<Vec<u64>> {
    let row = |a| {
        (0..sites)
            .map(|b| if a == b { 80 } else { between(a, b) })
            .collect()
    };
    (0..sites).map(row).collect()
}
