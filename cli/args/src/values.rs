//! Parsers for the values of arguments.
//!
//! clap prefixes each error with the argument and the rejected value, so the messages describe only
//! the expected form.

use std::{ops::RangeInclusive, str::FromStr, time::Duration};

use jiff::{Timestamp, civil::DateTime, tz::TimeZone};
pub(crate) use pacsvault_model::units::parse_duration;
use pacsvault_model::{
    ids::{ProfileName, Uid, WallMillis},
    layout::{DurabilityTarget, Failures, Profile, profile::Code},
    units,
};
use pacsvault_security::Role;
use pacsvault_transfer::download::Range;

/// The allowed range of polling intervals and timeouts.
const BOUNDED_DURATION_RANGE: RangeInclusive<Duration> =
    Duration::from_millis(100)..=Duration::from_secs(24 * 3600);

/// A profile, written as `NAME=K+M:TARGET`. Its minimum durability is one node failure.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ProfileArg(pub Profile);

impl FromStr for ProfileArg {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let invalid = || "expected NAME=K+M:TARGET, such as 'standard=4+2:1 site'".to_owned();
        let (name, rest) = text.split_once('=').ok_or_else(invalid)?;
        let (code, durability_target) = rest.split_once(':').ok_or_else(invalid)?;
        let name: ProfileName = name.parse().map_err(|error| format!("{error}"))?;
        let code: Code = code.parse().map_err(|error| format!("{error}"))?;
        let durability_target: DurabilityTarget = durability_target
            .parse()
            .map_err(|error| format!("{error}"))?;
        let minimum_durability = DurabilityTarget::single(Failures { sites: 0, nodes: 1 });
        Ok(Self(Profile {
            name,
            version: 1,
            code,
            durability_target,
            minimum_durability,
            media: pacsvault_model::layout::Media::Disks,
            pack_profile: None,
        }))
    }
}

/// Returns whether `text` has the form of an object key or a bucket, as opposed to `UID` or
/// `TENANT/UID`.
fn is_object_or_bucket(text: &str) -> bool {
    text.contains('@') || text.matches('/').count() >= 2
}

/// Parses the argument of a `study` command.
pub(crate) fn parse_study(text: &str) -> Result<Uid, String> {
    parse_study_name(text)?
        .parse()
        .map_err(|error| format!("{error}"))
}

/// Accepts `UID` or `TENANT/UID`. The handler validates the parts.
pub(crate) fn parse_study_name(text: &str) -> Result<String, String> {
    if is_object_or_bucket(text) {
        return Err(
            "expected a Study Instance UID; for an object key or a bucket, use `pacsvault object`"
                .to_owned(),
        );
    }
    Ok(text.to_owned())
}

/// Accepts an object key or a bucket. The handler validates the value, because validation requires
/// the tenant.
pub(crate) fn parse_object(text: &str) -> Result<String, String> {
    if !is_object_or_bucket(text) {
        let expected = "expected @BUCKET or an object key such as tenant/study/series/instance";
        return Err(format!(
            "{expected}; for a whole study, use `pacsvault study`"
        ));
    }
    Ok(text.to_owned())
}

pub(crate) fn parse_range(text: &str) -> Result<Range, String> {
    let invalid = || "expected FIRST-LAST or FIRST-, such as 0-131".to_owned();
    let (first, last) = text.split_once('-').ok_or_else(invalid)?;
    let first = first.parse().map_err(|_| invalid())?;
    let last = if last.is_empty() {
        None
    } else {
        Some(last.parse().map_err(|_| invalid())?)
    };
    if last.is_some_and(|last| last < first) {
        return Err("the range ends before it begins".to_owned());
    }
    Ok(Range { first, last })
}

pub(crate) fn parse_size(text: &str) -> Result<u64, String> {
    match units::parse_size(text)? {
        0 => Err("the size must be at least one byte".to_owned()),
        bytes => Ok(bytes),
    }
}

/// Parses a duration that consists of whole days, and returns their number.
pub(crate) fn parse_days<T: TryFrom<u64>>(text: &str) -> Result<T, String> {
    let duration = parse_duration(text)?;
    let days = duration.as_secs() / 86_400;
    T::try_from(days)
        .ok()
        .filter(|_| duration == Duration::from_secs(days * 86_400))
        .ok_or_else(|| "expected whole days, such as 365d".to_owned())
}

/// Parses a duration within [`BOUNDED_DURATION_RANGE`].
pub(crate) fn parse_bounded_duration(text: &str) -> Result<Duration, String> {
    parse_duration(text)
        .ok()
        .filter(|duration| BOUNDED_DURATION_RANGE.contains(duration))
        .ok_or_else(|| {
            "expected a duration from 100ms to 24h, such as 500ms, 2s, 5m or 1h".to_owned()
        })
}

/// Parses a time in the past: a timestamp with an offset, a UTC time without one, or a duration
/// before now.
pub(crate) fn parse_past_time(text: &str) -> Result<WallMillis, String> {
    let now = Timestamp::now();
    let in_utc = || {
        text.trim_end_matches(" UTC")
            .parse::<DateTime>()
            .ok()?
            .to_zoned_datetime(TimeZone::UTC)
            .ok()
    };
    let ago = || {
        now.checked_sub(parse_duration(text.trim_end_matches(" ago")).ok()?)
            .ok()
    };
    let time = text
        .parse()
        .ok()
        .or_else(|| Some(in_utc()?.timestamp()))
        .or_else(ago)
        .ok_or_else(|| {
            "expected a time such as '2025-05-03 14:00' (UTC), 2025-05-03T16:00:05+02:00 or 2h \
             (two hours ago)"
                .to_owned()
        })?;
    if time > now {
        return Err(format!(
            "{time} is in the future; the current time is {now:.0}, and a time without an offset \
             is UTC"
        ));
    }
    Ok(WallMillis(time.as_millisecond().try_into().unwrap_or(0)))
}

pub(crate) fn parse_role(text: &str) -> Result<Role, String> {
    let role = Role::ALL.iter().find(|role| role.as_str() == text);
    role.copied()
        .ok_or_else(|| "expected node, gateway, operator, auditor or backup".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bounded_durations_are_range_checked() {
        assert_eq!(
            parse_bounded_duration("500ms"),
            Ok(Duration::from_millis(500))
        );
        assert_eq!(parse_bounded_duration("2s"), Ok(Duration::from_secs(2)));
        for text in [
            "",
            "s",
            "1ms",
            "25h",
            "-1s",
            "1 year",
            "99999999999999999999s",
        ] {
            assert!(parse_bounded_duration(text).is_err(), "{text}");
        }
    }

    #[test]
    fn ranges_can_be_open_ended() {
        assert_eq!(
            parse_range("0-131"),
            Ok(Range {
                first: 0,
                last: Some(131)
            })
        );
        assert_eq!(
            parse_range("5-"),
            Ok(Range {
                first: 5,
                last: None
            })
        );
        for text in ["9-5", "-5", "x"] {
            assert!(parse_range(text).is_err(), "{text}");
        }
    }

    #[test]
    fn profiles_require_a_durability_target() {
        let profile = "archive=8+4:1 site"
            .parse::<ProfileArg>()
            .expect("the profile is valid")
            .0;
        assert_eq!(profile.name.as_str(), "archive");
        assert_eq!(profile.code.to_string(), "8+4");
        assert!("archive=8+4".parse::<ProfileArg>().is_err());
    }
}
