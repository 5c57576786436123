//! Which writes a virtual machine may find on its disk.
//!
//! A machine that goes on where it was has parts of its file systems in memory. So it must find only what it has written itself, and
//! what the machine had written that it was migrated from. A machine that boots may find anything.

use std::collections::BTreeMap;

use crate::disk::{Value, number_of};

#[derive(Debug, Default)]
pub struct Lineage {
    origins: Vec<Origin>,
    /// The machine that wrote each value.
    writers: BTreeMap<u64, usize>,
}

#[derive(Clone, Copy, Debug)]
struct Origin {
    /// The machine that it was migrated from; `None` if it has booted.
    source: Option<usize>,
    /// The first value that was written after that.
    since: Value,
    was_served: bool,
}

impl Lineage {
    /// A machine begins, and `next` is the next value to be written. Returns the number of the machine.
    pub fn begin(&mut self, source: Option<usize>, next: Value) -> usize {
        self.origins.push(Origin { source, since: next, was_served: false });
        self.origins.len() - 1
    }

    /// A machine is served. If it boots, others may have written until now.
    pub fn serve(&mut self, machine: usize, next: Value) {
        let origin = &mut self.origins[machine];
        if !std::mem::replace(&mut origin.was_served, true) && origin.source.is_none() {
            origin.since = next;
        }
    }

    pub fn wrote(&mut self, machine: usize, value: Value) {
        self.writers.insert(number_of(value), machine);
    }

    pub fn writer_of(&self, value: Value) -> Option<usize> {
        self.writers.get(&number_of(value)).copied()
    }

    /// Whether another machine has written since `next` was the next value.
    pub fn have_others_written(&self, machine: usize, next: Value) -> bool {
        self.writers.range(next..).any(|(_, &writer)| writer != machine)
    }

    pub fn may_read(&self, machine: usize, value: Value) -> bool {
        let (mut machine, mut end) = (machine, u64::MAX);
        loop {
            let Origin { source, since, .. } = self.origins[machine];
            if self.writer_of(value) == Some(machine) {
                return number_of(value) < end;
            }
            end = end.min(since);
            match source {
                Some(source) => machine = source,
                None => return number_of(value) < end,
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn machine_reads_what_its_source_had_written() {
        let mut lineage = Lineage::default();
        let source = lineage.begin(None, 5);
        lineage.wrote(source, 6);
        let target = lineage.begin(Some(source), 7);
        lineage.wrote(source, 8);
        lineage.wrote(target, 9);
        let reads = |machine| [0, 4, 6, 8, 9].map(|value| lineage.may_read(machine, value));
        assert_eq!(reads(source), [true, true, true, true, false]);
        assert_eq!(reads(target), [true, true, true, false, true]);
        assert!(lineage.have_others_written(source, 7) && !lineage.have_others_written(target, 9));
    }
}
