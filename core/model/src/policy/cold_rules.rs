//! The rules in the access policy that move a tenant's studies to the cold tier.
//!
//! The setting `cold_after_s` is a short form of the rule [`DEFAULT_RULE`] with only an idle
//! period. Use [`of_tenant`] and [`replace`], which hide the difference.

use std::collections::BTreeSet;

use super::validation::{check_label, ensure};
use crate::{
    encoding::{Parsed, parse_text, v1},
    ids::StudyLabel,
};

/// The name of the rule that `cold_after_s` defines.
pub const DEFAULT_RULE: &str = "default";
/// The most rules that one tenant can have. The leader evaluates each of them for every hot study.
const RULES_MAX: usize = 16;
/// The most modalities, and the most labels, in one rule.
const VALUES_MAX: usize = 32;
/// The maximum length of a DICOM code string.
const MODALITY_BYTES_MAX: usize = 16;

/// Returns all rules of a tenant, including the one that `cold_after_s` defines.
pub fn of_tenant(tenant: &v1::TenantPolicy) -> Vec<v1::ColdRule> {
    let default_rule = tenant.cold_after_s.map(idle_rule);
    let named_rules = tenant.cold_rules.iter().cloned();
    default_rule.into_iter().chain(named_rules).collect()
}

/// Replaces all rules of a tenant.
pub fn replace(tenant: &mut v1::TenantPolicy, mut rules: Vec<v1::ColdRule>) {
    let has_short_form = |rule: &v1::ColdRule| rule.after_s.map(idle_rule).as_ref() == Some(rule);
    let position = rules.iter().position(has_short_form);
    tenant.cold_after_s = position.and_then(|index| rules.remove(index).after_s);
    tenant.cold_rules = rules;
}

fn idle_rule(after_s: u32) -> v1::ColdRule {
    v1::ColdRule {
        name: DEFAULT_RULE.to_owned(),
        after_s: Some(after_s),
        ..v1::ColdRule::default()
    }
}

/// Checks the rules of one tenant.
pub(super) fn check(tenant: &v1::TenantPolicy) -> Parsed<()> {
    let rules = of_tenant(tenant);
    ensure(rules.len() <= RULES_MAX, "cold_rules", || {
        format!("a tenant can have at most {RULES_MAX} rules")
    })?;
    let mut names = BTreeSet::new();
    for rule in &rules {
        check_label("cold_rules.name", &rule.name)?;
        ensure(names.insert(&rule.name), "cold_rules.name", || {
            format!("{} is defined more than once", rule.name)
        })?;
        check_conditions(rule)?;
    }
    Ok(())
}

fn check_conditions(rule: &v1::ColdRule) -> Parsed<()> {
    let name = &rule.name;
    let periods = [rule.after_s, rule.older_than_s];
    let value_count = rule.modalities.len().max(rule.labels.len());
    let has_condition = periods != [None, None] || value_count > 0;
    ensure(has_condition, "cold_rules", || {
        format!("rule {name} must set after, older_than, modalities or labels")
    })?;
    ensure(!periods.contains(&Some(0)), "cold_rules", || {
        format!("after and older_than of rule {name} must be at least 1")
    })?;
    ensure(value_count <= VALUES_MAX, "cold_rules", || {
        format!("rule {name} can have at most {VALUES_MAX} modalities and {VALUES_MAX} labels")
    })?;
    for modality in &rule.modalities {
        let is_allowed = |byte: u8| matches!(byte, b'A'..=b'Z' | b'0'..=b'9' | b'_');
        let is_valid =
            (1..=MODALITY_BYTES_MAX).contains(&modality.len()) && modality.bytes().all(is_allowed);
        ensure(is_valid, "cold_rules.modalities", || {
            format!("invalid modality {modality:?}: expected an uppercase DICOM code such as CT")
        })?;
    }
    rule.labels
        .iter()
        .try_for_each(|label| parse_text::<StudyLabel>("cold_rules.labels", label).map(drop))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn modality_rule(name: &str) -> v1::ColdRule {
        v1::ColdRule {
            name: name.to_owned(),
            modalities: vec!["CT".to_owned()],
            ..v1::ColdRule::default()
        }
    }

    #[test]
    fn invalid_cold_rules_are_rejected() {
        let mistakes: [fn(&mut Vec<v1::ColdRule>); 8] = [
            |rules| rules[0].name.clear(),
            |rules| rules[0].name = DEFAULT_RULE.to_owned(),
            // A rule without conditions would match every study.
            |rules| rules[0].modalities.clear(),
            |rules| rules[0].older_than_s = Some(0),
            |rules| rules[0].modalities.push("mr".to_owned()),
            |rules| rules[0].modalities = vec!["CT".to_owned(); VALUES_MAX + 1],
            |rules| rules[0].labels.push("*".to_owned()),
            |rules| rules.extend((1..RULES_MAX).map(|index| modality_rule(&format!("r{index}")))),
        ];
        for make_mistake in mistakes {
            let mut tenant = v1::TenantPolicy {
                cold_after_s: Some(60),
                cold_rules: vec![modality_rule("ct")],
                ..v1::TenantPolicy::default()
            };
            assert!(check(&tenant).is_ok());
            make_mistake(&mut tenant.cold_rules);
            assert!(check(&tenant).is_err(), "{tenant:?}");
        }
    }

    #[test]
    fn only_an_idle_default_rule_uses_the_short_form() {
        let with_modality = v1::ColdRule {
            after_s: Some(60),
            ..modality_rule(DEFAULT_RULE)
        };
        let mut tenant = v1::TenantPolicy::default();
        for (default_rule, cold_after_s) in [(idle_rule(60), Some(60)), (with_modality, None)] {
            let rules = vec![default_rule, modality_rule("ct")];
            replace(&mut tenant, rules.clone());
            assert_eq!(tenant.cold_after_s, cold_after_s);
            assert_eq!(of_tenant(&tenant), rules);
        }
    }
}
