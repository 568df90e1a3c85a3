//! Expands `${NAME}` references to environment variables in the string values of a TOML file.
//!
//! # Invariants
//!
//! - Variables are expanded after parsing, so a variable can affect only the string that refers to
//!   it.
//! - Keys and comments are not expanded.
//! - An unset variable causes an error that includes the line number. It never expands to an empty
//!   string.

use serde::de::DeserializeOwned;
use toml::{
    Spanned,
    de::{DeTable, DeValue, Deserializer, Error},
};

/// Parses `text` as TOML, replacing each `${NAME}` with the value that `lookup` returns.
///
/// # Errors
/// Returns the parser's message with its line and column, or the line of a variable that `lookup`
/// cannot resolve.
pub fn read_toml<T: DeserializeOwned>(
    text: &str,
    lookup: impl Fn(&str) -> Option<String>,
) -> Result<T, String> {
    let format_error = |mut error: Error| {
        error.set_input(Some(text));
        error.to_string().trim().to_owned()
    };
    let mut table = DeTable::parse(text).map_err(format_error)?;
    for (_, value) in table.get_mut().iter_mut() {
        expand(value, &lookup).map_err(|(offset, reason)| {
            let line = text[..offset].matches('\n').count() + 1;
            format!("line {line}: {reason}")
        })?;
    }
    T::deserialize(Deserializer::from(table)).map_err(format_error)
}

/// Expands the variables in `value` recursively. An error contains the byte offset of the string
/// and the reason.
fn expand(
    value: &mut Spanned<DeValue<'_>>,
    lookup: &impl Fn(&str) -> Option<String>,
) -> Result<(), (usize, String)> {
    let offset = value.span().start;
    match value.get_mut() {
        DeValue::String(text) if text.contains("${") => {
            *text = expand_text(text, lookup)
                .map_err(|reason| (offset, reason))?
                .into();
            Ok(())
        }
        DeValue::Array(values) => values
            .iter_mut()
            .try_for_each(|value| expand(value, lookup)),
        DeValue::Table(table) => table
            .iter_mut()
            .try_for_each(|(_, value)| expand(value, lookup)),
        _ => Ok(()),
    }
}

fn expand_text(text: &str, lookup: &impl Fn(&str) -> Option<String>) -> Result<String, String> {
    let mut pieces = text.split("${");
    let mut expanded = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        let (name, rest) = piece
            .split_once('}')
            .ok_or_else(|| format!("{text:?} contains a ${{ without a closing }}"))?;
        let value = lookup(name);
        expanded += &value.ok_or_else(|| {
            format!("{text:?} refers to environment variable {name}, which is not set")
        })?;
        expanded += rest;
    }
    Ok(expanded)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(text: &str) -> Result<toml::Table, String> {
        read_toml(text, |name| match name {
            "NODE" => Some("a-0".to_owned()),
            "ODD" => Some("\"\n[x]\n${NODE}".to_owned()),
            _ => None,
        })
    }

    #[test]
    fn variables_are_expanded_only_in_string_values() {
        let text = "# ${NONE}\nname = \"${NODE}\"\nlist = [\"${NODE}.peers:1\", '$5 \
                    {}']\n[t]\npath = '/x/${NODE}-${NODE}'\nodd = \"${ODD}\"\n";
        let table = read(text).expect("the TOML is valid");
        assert_eq!(table["name"].as_str(), Some("a-0"));
        assert_eq!(
            table["list"],
            toml::Value::Array(vec!["a-0.peers:1".into(), "$5 {}".into()])
        );
        assert_eq!(table["t"]["path"].as_str(), Some("/x/a-0-a-0"));
        assert_eq!(
            table["t"]["odd"].as_str(),
            Some("\"\n[x]\n${NODE}"),
            "a variable's value must not be parsed or expanded"
        );
    }

    #[test]
    fn errors_describe_the_invalid_input() {
        let error = read("a = 1\nb = \"${NONE}\"").expect_err("the variable is not set");
        assert!(
            error.contains("line 2") && error.contains("NONE, which is not set"),
            "{error}"
        );
        assert!(
            read("a = \"${NODE\"")
                .expect_err("the reference is not terminated")
                .contains("without a closing }")
        );
        assert!(
            read("a = ")
                .expect_err("the TOML is invalid")
                .contains("line 1")
        );
    }
}
