//! Members that take the place of others.

use super::*;
use model::{NewMember, NodeName};

impl Bench {
    /// Orders that `node-9` replace a member. The new copy answers nothing until `deaf` is cleared.
    pub(super) fn replace(&mut self, token: u64, old: &str, is_planned: bool) {
        let member = self.incarnations.len() as u8;
        self.incarnations.push(5);
        self.sessions.push(0);
        self.other_rows.insert(member, vec![Row::default(); 4]);
        self.deaf.push(member);
        self.change(token, replacement(old, "node-9", is_planned));
    }

    pub(super) fn members(&self) -> Vec<&str> {
        self.writer.view().present().map(|member| member.node.as_str()).collect()
    }
}

fn node(name: &str) -> NodeName {
    name.parse().unwrap()
}

fn replacement(old: &str, new: &str, is_planned: bool) -> MemberEdit {
    let new = NewMember { node: node(new), address: "node.example:1".to_owned(), zone: None };
    MemberEdit::Replace(ReplaceMember { old: node(old), new, is_planned })
}

#[test]
fn old_member_leaves_by_itself_and_only_when_the_new_one_is_in_sync() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.replace(7, "node-1", true);
    bench.pass(10_000_000);
    assert_eq!(bench.edited(7), Some(Ok(())));
    bench.change(8, MemberEdit::EndReplacement { leaving: node("node-1") });
    assert_eq!(bench.edited(8), Some(Err(EditRefusal::StillNeeded(node("node-1")))));
    assert_eq!(bench.members(), ["node-0", "node-1", "node-9"]);

    bench.deaf.clear();
    bench.pass(20_000_000);
    assert_eq!(bench.members(), ["node-0", "node-9"]);
    assert!(bench.writer.view().upkeep.is_empty());
}

#[test]
fn late_and_double_orders_add_no_second_member() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.change(1, replacement("node-1", "node-9", false));
    assert_eq!(bench.edited(1), Some(Err(EditRefusal::NotLost(node("node-1")))));
    bench.replace(2, "node-1", true);
    bench.change(3, replacement("node-1", "node-9", true));
    bench.change(4, replacement("node-1", "node-8", true));
    assert_eq!(bench.edited(3), Some(Ok(())));
    assert_eq!(bench.edited(4), Some(Err(EditRefusal::BeingReplaced(node("node-1")))));
    assert_eq!(bench.writer.view().wanted_copies(), 2);

    bench.change(5, MemberEdit::EndReplacement { leaving: node("node-9") });
    assert_eq!(bench.members(), ["node-0", "node-1"]);
}

#[test]
fn lost_copy_that_is_back_first_stays() {
    let mut bench = Bench::serving(&[1, 1], false);
    bench.deaf = vec![1];
    bench.writer.disconnected(Time(bench.now), MemberIndex(1), bench.sessions[1], None);
    bench.pass(TIMEOUT_US * 2);
    bench.replace(7, "node-1", false);
    assert_eq!(bench.members(), ["node-0", "node-1", "node-9"]);
    bench.deaf = vec![2];
    bench.pass(20_000_000);
    assert_eq!(bench.members(), ["node-0", "node-1"]);
}
