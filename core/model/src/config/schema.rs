//! The types of settings, and the macro that declares them.

use std::{collections::BTreeMap, time::Duration};

use pacsvault_proto::units::{format_duration, format_size, parse_duration, parse_size};
use serde_json::Value;

use crate::{
    ids::{ProfileName, SiteName, Tenant},
    networks::Networks,
    origin::Fingerprint,
};

/// The declaration of one setting.
#[derive(Debug, Clone, Copy)]
pub struct Field {
    pub name: &'static str,
    /// The type of the value, such as `duration`.
    pub kind: &'static str,
    pub description: &'static str,
}

/// A table of settings.
pub trait Section {
    fn fields(&self) -> Vec<Field>;

    /// Returns a value in its canonical form, or null if there is none.
    fn get(&self, name: &str) -> Value;

    /// Sets a value. Every type can also be given as a string, in which commas separate the items of
    /// a list.
    ///
    /// # Errors
    ///
    /// Fails if the setting is unknown, or if the value has the wrong type or is out of range.
    fn set(&mut self, name: &str, value: &Value) -> Result<(), String>;
}

/// Declares a [`Section`]. The comment of a setting is also its description in the reference and in
/// the help text. The fields in the `internal` block are not settings: they are derived, or are
/// constants that only tests vary.
macro_rules! section {
    (
        $(#[$attribute:meta])*
        $section:ident {
            $($(#[doc = $doc:literal])+ $name:ident: $type:ty = $default:expr $(=> $check:expr)?;)*
        }
        $(internal { $($(#[$internal_doc:meta])* $internal:ident: $internal_type:ty = $initial:expr;)* })?
    ) => {
        $(#[$attribute])*
        #[derive(Debug, Clone, PartialEq, Eq)]
        pub struct $section {
            $($(#[doc = $doc])+ pub $name: $type,)*
            $($($(#[$internal_doc])* pub $internal: $internal_type,)*)?
        }

        impl Default for $section {
            fn default() -> Self {
                Self { $($name: $default,)* $($($internal: $initial,)*)? }
            }
        }

        impl Section for $section {
            fn fields(&self) -> Vec<Field> {
                vec![$(Field {
                    name: stringify!($name),
                    kind: <$type as SettingValue>::KIND,
                    description: concat!($($doc),+).trim(),
                }),*]
            }

            fn get(&self, name: &str) -> serde_json::Value {
                match name {
                    $(stringify!($name) => self.$name.to_json(),)*
                    _ => serde_json::Value::Null,
                }
            }

            fn set(&mut self, name: &str, value: &serde_json::Value) -> Result<(), String> {
                match name {
                    $(stringify!($name) => {
                        self.$name = SettingValue::from_json(value)?;
                        $($check(&self.$name)?;)?
                        Ok(())
                    })*
                    _ => {
                        let names = [$(stringify!($name)),*].join(", ");
                        Err(format!("unknown setting; this table has {names}"))
                    }
                }
            }
        }
    };
}
pub(super) use section;

/// A number of bytes that is written with a unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct Size(pub u64);

pub(super) trait SettingValue: Sized {
    const KIND: &'static str;
    fn from_json(value: &Value) -> Result<Self, String>;
    fn to_json(&self) -> Value;
}

/// Implements [`SettingValue`] with a function that parses text and one that formats the value.
macro_rules! scalar {
    ($type:ty, $kind:literal, $parse:expr, $format:expr) => {
        impl SettingValue for $type {
            const KIND: &'static str = $kind;

            fn from_json(value: &Value) -> Result<Self, String> {
                let text = String::from_json(value)?;
                $parse(&text).map_err(|error| format!("invalid value {text:?}: {error}"))
            }

            fn to_json(&self) -> Value {
                $format(self).into()
            }
        }
    };
}

scalar!(bool, "boolean", str::parse::<bool>, Clone::clone);
scalar!(u8, "integer", str::parse::<u8>, Clone::clone);
scalar!(u32, "integer", str::parse::<u32>, Clone::clone);
scalar!(usize, "integer", str::parse::<usize>, Clone::clone);
scalar!(
    Duration,
    "duration",
    parse_duration,
    |duration: &Duration| format_duration(*duration)
);
scalar!(
    Size,
    "size",
    |text| parse_size(text).map(Size),
    |size: &Size| format_size(size.0)
);
scalar!(
    SiteName,
    "name",
    str::parse::<SiteName>,
    ToString::to_string
);
scalar!(Tenant, "name", str::parse::<Tenant>, ToString::to_string);
scalar!(
    ProfileName,
    "name",
    str::parse::<ProfileName>,
    ToString::to_string
);
scalar!(Fingerprint, "text", parse_fingerprint, ToString::to_string);

impl SettingValue for String {
    const KIND: &'static str = "text";

    fn from_json(value: &Value) -> Result<Self, String> {
        match value {
            Value::String(text) => Ok(text.clone()),
            Value::Bool(_) | Value::Number(_) => Ok(value.to_string()),
            Value::Null | Value::Array(_) | Value::Object(_) => {
                Err("expected a single value".to_owned())
            }
        }
    }

    fn to_json(&self) -> Value {
        self.as_str().into()
    }
}

impl<T: SettingValue> SettingValue for Option<T> {
    const KIND: &'static str = T::KIND;

    fn from_json(value: &Value) -> Result<Self, String> {
        T::from_json(value).map(Some)
    }

    fn to_json(&self) -> Value {
        self.as_ref().map_or(Value::Null, T::to_json)
    }
}

impl<T: SettingValue> SettingValue for Vec<T> {
    const KIND: &'static str = "list";

    fn from_json(value: &Value) -> Result<Self, String> {
        if let Value::Array(items) = value {
            return items.iter().map(T::from_json).collect();
        }
        String::from_json(value)?
            .split_terminator(',')
            .map(|item| T::from_json(&item.trim().into()))
            .collect()
    }

    fn to_json(&self) -> Value {
        self.iter().map(T::to_json).collect()
    }
}

impl SettingValue for Networks {
    const KIND: &'static str = "list";

    fn from_json(value: &Value) -> Result<Self, String> {
        Self::parse(&Vec::<String>::from_json(value)?).map_err(|error| error.to_string())
    }

    fn to_json(&self) -> Value {
        self.entries().into()
    }
}

impl SettingValue for BTreeMap<String, String> {
    const KIND: &'static str = "list";

    fn from_json(value: &Value) -> Result<Self, String> {
        let split = |item: &String| match item.split_once('=') {
            Some((name, value)) => Ok((name.to_owned(), value.to_owned())),
            None => Err(format!("{item:?} must have the form NAME=VALUE")),
        };
        Vec::from_json(value)?.iter().map(split).collect()
    }

    fn to_json(&self) -> Value {
        self.iter()
            .map(|(name, value)| format!("{name}={value}"))
            .collect()
    }
}

/// Returns a check that a value is within the inclusive bounds.
pub(super) fn between<T: SettingValue + PartialOrd>(
    min: T,
    max: T,
) -> impl Fn(&T) -> Result<(), String> {
    move |value| {
        if *value < min || *value > max {
            return Err(format!(
                "must be between {} and {}",
                min.to_json(),
                max.to_json()
            ));
        }
        Ok(())
    }
}

/// Returns `problem` as an error unless `condition` is true.
pub(super) fn require(condition: bool, problem: &str) -> Result<(), String> {
    if condition {
        Ok(())
    } else {
        Err(problem.to_owned())
    }
}

fn parse_fingerprint(text: &str) -> Result<Fingerprint, &'static str> {
    let digits = text.replace(':', "").to_ascii_lowercase();
    digits
        .parse()
        .map_err(|_| "expected the 64 hexadecimal digits of a SHA-256 fingerprint")
}
