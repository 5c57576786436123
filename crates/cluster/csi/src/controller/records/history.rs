//! The bindings of a volume that etcd knows of.
//!
//! Each binding has the time of its beginning as its number. So one that a restored etcd has forgotten stays unknown, however often
//! the PVC changes after the restore.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::{Binding, Record};
use admin::snapshots::now_s;
use view_store::kubernetes::{Mark, Marks};

/// The value of [`Mark::Binding`]: some numbers, the present one first. The last one stands for all lower numbers, too.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "String", into = "String")]
pub struct BindingHistory(Vec<u64>);

/// The binding by which a volume without a `Volume` goes on, with the history of the latest one. That may have forgotten another.
pub fn latest_binding(records: &[Record]) -> Option<Binding> {
    let bindings = records.iter().rev().filter_map(|record| record.description.binding.as_ref());
    let history = bindings.max_by_key(|binding| binding.number)?.history.clone();
    let deciding = history.deciding(records)?.clone();
    Some(Binding { history, ..deciding })
}

impl Default for BindingHistory {
    fn default() -> BindingHistory {
        BindingHistory::parse("")
    }
}

impl From<String> for BindingHistory {
    fn from(text: String) -> BindingHistory {
        BindingHistory::parse(&text)
    }
}

impl From<BindingHistory> for String {
    fn from(history: BindingHistory) -> String {
        history.to_string()
    }
}

impl BindingHistory {
    pub fn of(marks: &Marks) -> BindingHistory {
        BindingHistory::parse(marks.get(Mark::Binding).unwrap_or_default())
    }

    fn parse(text: &str) -> BindingHistory {
        let numbers: Vec<u64> = text.split(',').filter_map(|number| number.trim().parse().ok()).collect();
        BindingHistory(if numbers.is_empty() { vec![0] } else { numbers })
    }

    pub fn present(&self) -> u64 {
        self.0[0]
    }

    pub fn knows(&self, number: u64) -> bool {
        self.0.contains(&number) || self.0.last().is_some_and(|&oldest| number <= oldest)
    }

    /// The binding by which a volume goes on: the latest one that etcd has forgotten, or else the latest of all.
    pub fn deciding<'a>(&self, records: &'a [Record]) -> Option<&'a Binding> {
        let bindings = records.iter().rev().filter_map(|record| record.description.binding.as_ref());
        bindings.max_by_key(|binding| (!self.knows(binding.number), binding.number))
    }

    /// Takes a forgotten binding for known, with all before it.
    pub fn adopt(&mut self, number: u64) {
        if !self.knows(number) {
            self.0.retain(|&known| known > number);
            self.0.push(number);
        }
    }

    /// Begins a binding.
    pub fn advance(&mut self) {
        self.0.insert(0, now_s().max(self.present().saturating_add(1)));
        self.0.truncate(NUMBERS_MAX);
    }
}

impl fmt::Display for BindingHistory {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&Vec::from_iter(self.0.iter().map(u64::to_string)).join(","))
    }
}

const NUMBERS_MAX: usize = 32;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn forgotten_binding_stays_unknown_through_later_changes() {
        let mut restored = BindingHistory::parse("1000,0");
        for _ in 0..5 {
            restored.advance();
            restored = BindingHistory::parse(&restored.to_string());
            assert!(restored.knows(0) && restored.knows(1000) && !restored.knows(2000));
        }
        let present = restored.present();

        restored.adopt(2000);

        assert!(restored.knows(1500) && restored.knows(present) && !restored.knows(3000));
        assert_eq!(restored.present(), present);
    }
}
