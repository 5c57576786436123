//! The stored form of evidence, which shows whether release 0.8.0 has dropped its doubts.
//!
//! That release keeps the resumptions, and nothing that it does not know. So evidence with doubts carries a **mark** among the
//! resumptions: the last one is repeated, which changes no verdict. A mark without doubts proves that they were dropped.

use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::{Evidence, RESUMPTIONS_MAX, Resumption};
use crate::{Checkpoint, ViewNumber};

/// The mark of evidence without resumptions. No copy is older than its view.
const LONE_MARK: Resumption = Resumption { view: ViewNumber::NONE, checkpoint: Checkpoint(0), is_uncompared: false };

impl Serialize for Evidence {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut stored = self.clone();
        // Release 0.8.0 refuses a longer list.
        if self.has_doubts() && self.resumptions.len() < RESUMPTIONS_MAX {
            let mark = self.resumptions.last().copied().unwrap_or(LONE_MARK);
            stored.resumptions.push(mark);
        }
        // This calls the inherent function that `serde(remote = "Self")` derives.
        Evidence::serialize(&stored, serializer)
    }
}

impl<'de> Deserialize<'de> for Evidence {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Evidence, D::Error> {
        let mut evidence = Evidence::deserialize(deserializer)?;
        let stored_count = evidence.resumptions.len();
        evidence.resumptions.dedup();
        evidence.resumptions.retain(|resumed| *resumed != LONE_MARK);
        let is_marked = evidence.resumptions.len() < stored_count;
        // A full list has no room for the mark, or the resumptions of release 0.8.0 have pushed it out.
        let may_have_lost_mark = stored_count >= RESUMPTIONS_MAX && evidence.judged_from.is_none();
        if (is_marked || may_have_lost_mark) && !evidence.has_doubts() {
            evidence.has_dropped_doubts = true;
        }
        Ok(evidence)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::tests::resumption;
    use super::*;

    fn with_resumptions(count: u64) -> Evidence {
        let mut evidence = Evidence::default();
        (1..=count).for_each(|view| evidence.resume(resumption(view, 7)));
        evidence
    }

    /// The evidence after release 0.8.0 has stored it, and has added `count` resumptions.
    fn after_last_release(evidence: &Evidence, count: u64) -> Evidence {
        let mut resumptions = json!(evidence)["resumptions"].as_array().cloned().unwrap_or_default();
        assert!(resumptions.len() <= RESUMPTIONS_MAX);
        for view in 100..100 + count {
            resumptions.push(json!({"view": view, "checkpoint": 9}));
            resumptions.drain(..resumptions.len().saturating_sub(RESUMPTIONS_MAX));
        }
        serde_json::from_value(json!({"resumptions": resumptions})).unwrap()
    }

    #[test]
    fn each_doubt_is_read_as_it_was_stored_and_is_missed_after_the_last_release() {
        for earlier in [0, 1, 31, 32] {
            let plain = || with_resumptions(earlier);
            for evidence in [
                Evidence { disputed: vec!["b".parse().unwrap()], ..plain() },
                Evidence { unsettled: ViewNumber(40), ..plain() },
                Evidence { is_uncompared: true, ..plain() },
                Evidence { has_dropped_doubts: true, ..plain() },
            ] {
                assert_eq!(serde_json::from_value::<Evidence>(json!(evidence)).unwrap(), evidence);
                for later in 0..40 {
                    assert!(after_last_release(&evidence, later).has_dropped_doubts, "{later} after {evidence:?}");
                }
            }
        }
    }

    #[test]
    fn mark_does_not_hide_that_a_resumption_was_pushed_out() {
        let evidence = Evidence { is_uncompared: true, ..with_resumptions(31) };
        assert!(!after_last_release(&evidence, 1).reaches_back_to(ViewNumber::NONE));
    }

    #[test]
    fn evidence_without_doubts_gets_none() {
        for count in [0, 1, 15] {
            assert!(!after_last_release(&with_resumptions(count), count).has_doubts());
        }
        let full = with_resumptions(40);
        assert_eq!(serde_json::from_value::<Evidence>(json!(full)).unwrap(), full);
    }
}
