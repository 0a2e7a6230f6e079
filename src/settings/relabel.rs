//! Prometheus's `relabel_configs`, for incoming series and for selecting blocks.

use config::Node;
use receiver::series::relabel::Relabel;
use storage::bucket::Selector;

/// Parses and validates a list of rules.
pub(crate) fn relabel_rules(text: &str) -> anyhow::Result<Relabel> {
    Relabel::new(Node::parse(text)?.decode()?).map_err(anyhow::Error::msg)
}

/// Selects the blocks that the rules do not drop.
pub(crate) fn block_selector(text: &str) -> anyhow::Result<Selector> {
    let rules = model::relabel::Relabel::from(relabel_rules(text)?);
    if !rules.is_empty() && !rules.can_drop() {
        tracing::warn!("the selector rules have no effect: none of them keeps or drops blocks");
    }
    Ok(rules.into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use model::label::Labels;
    use storage::block::BlockMeta;

    #[test]
    fn a_blank_replacement_removes_the_label() {
        let rules = relabel_rules("- target_label: a\n  replacement:\n").unwrap();
        let rest = Labels::empty().with("b", "2");
        assert_eq!(rules.apply(rest.with("a", "1")), Some(rest));
    }

    #[test]
    fn constant_replacement_for_the_type_label_must_be_a_type() {
        let parse =
            |target, replacement| relabel_rules(&format!("- {{target_label: {target}, replacement: '{replacement}'}}"));
        for replacement in ["counter", "unknown", "", "$1", "gauge${1}"] {
            parse("__type__", replacement).unwrap();
        }
        parse("type", "timer").unwrap();
        assert!(
            parse("__type__", "timer")
                .unwrap_err()
                .to_string()
                .contains("counter, gauge")
        );
    }

    #[test]
    fn block_selector_keeps_only_blocks_that_match_the_relabel_rules() {
        let rules = "- {action: Keep, source_labels: [zone, __block_id], regex: 01;0+, replacement: $1}";
        let selector = block_selector(rules).unwrap();
        let selected = ["01", "1", ""].map(|zone| {
            let labels = [("zone".to_owned(), zone.to_owned())].into();
            selector.selects(&BlockMeta::new(ulid::Ulid::nil(), 0, 1).with_thanos(labels, "receive"))
        });
        assert_eq!(selected, [true, false, false]);
    }
}
