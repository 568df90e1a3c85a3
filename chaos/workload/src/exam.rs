//! The kinds of study in a hospital, with their frequencies and sizes.
//!
//! The mix is fitted to NHS England's modality shares and to Orthanc's published averages. It gives
//! about 330 instances and 190 MB per study.

use rand::{Rng, seq::IndexedRandom};
use serde::{Deserialize, Serialize};

/// A study keeps one instance after a rejection.
const INSTANCE_COUNT_MIN: u32 = 2;
const IMAGE_BYTES_MIN: u32 = 2048;

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Exam {
    Radiograph,
    Ultrasound,
    Ct,
    Mr,
    Mammography,
    Pet,
}

pub struct Profile {
    pub modality: &'static str,
    pub sop_class: &'static str,
    pub compressed_share: f64,
    study_share: f64,
    instance_count: f64,
    study_bytes: f64,
}

impl Exam {
    const ALL: [Self; 6] = [
        Self::Radiograph,
        Self::Ultrasound,
        Self::Ct,
        Self::Mr,
        Self::Mammography,
        Self::Pet,
    ];

    pub fn choose(rng: &mut impl Rng) -> Self {
        let choice = Self::ALL.choose_weighted(rng, |exam| exam.profile().study_share);
        *choice.expect("the shares are positive")
    }

    pub fn profile(self) -> Profile {
        let (modality, sop_class, compressed_share, study_share, instance_count, study_bytes) =
            match self {
                Self::Radiograph => ("DX", "1.2.840.10008.5.1.4.1.1.1.1", 0.3, 0.45, 2.0, 20e6),
                Self::Ultrasound => ("US", "1.2.840.10008.5.1.4.1.1.6.1", 0.8, 0.20, 40.0, 80e6),
                Self::Ct => ("CT", "1.2.840.10008.5.1.4.1.1.2", 0.1, 0.17, 1100.0, 570e6),
                Self::Mr => ("MR", "1.2.840.10008.5.1.4.1.1.4", 0.1, 0.10, 1100.0, 250e6),
                Self::Mammography => ("MG", "1.2.840.10008.5.1.4.1.1.1.2", 0.8, 0.05, 8.0, 600e6),
                Self::Pet => ("PT", "1.2.840.10008.5.1.4.1.1.128", 0.5, 0.03, 800.0, 450e6),
            };
        Profile {
            modality,
            sop_class,
            compressed_share,
            study_share,
            instance_count,
            study_bytes,
        }
    }
}

impl Profile {
    pub fn instance_count(&self, scale: f64) -> u32 {
        round(self.instance_count * scale).max(INSTANCE_COUNT_MIN)
    }

    pub fn image_bytes(&self, scale: f64) -> u32 {
        round(self.study_bytes / self.instance_count * scale).max(IMAGE_BYTES_MIN)
    }
}

#[expect(
    clippy::cast_possible_truncation,
    clippy::cast_sign_loss,
    reason = "the cast saturates"
)]
pub fn round(value: f64) -> u32 {
    value.round() as u32
}

#[cfg(test)]
mod tests {
    use rand::{SeedableRng, rngs::StdRng};

    use super::*;

    #[test]
    fn study_mix_has_the_documented_averages() {
        const STUDIES: u32 = 20_000;
        let mut rng = StdRng::seed_from_u64(1);
        for (scale, study_instances, instance_bytes) in [(1.0, 330.0, 575e3), (0.02, 7.8, 50e3)] {
            let mut instances = 0.0;
            let mut bytes = 0.0;
            for _ in 0..STUDIES {
                let profile = Exam::choose(&mut rng).profile();
                let count = f64::from(profile.instance_count(scale));
                instances += count;
                bytes += count * f64::from(profile.image_bytes(scale));
            }
            assert!((0.9..1.1).contains(&(instances / f64::from(STUDIES) / study_instances)));
            assert!((0.9..1.1).contains(&(bytes / instances / instance_bytes)));
        }
    }
}
