//! The records that a node without keys changes for a stopped disk, and the commands that bring the disk back.

use support::forger::{DELETION, ONE_COPY_BEHIND, WITHOUT_SNAPSHOTS, forge};

use super::script::{Facts, Line, line};
use crate::model::Model;
use crate::step::Forgery;

pub fn lines(name: &str, forgery: Forgery, model: &Model, facts: &Facts) -> Vec<Line> {
    let host = model.disks[name].host;
    let forger = *facts.members.last().expect("a member");
    let id = &facts.volume;
    let change = match forgery {
        Forgery::Deletion => format!("edit_view {id} {DELETION} && del keys/{id} && del deeds/{id}"),
        Forgery::Name => {
            format!(r#"edit_view {id} 's/\n    "name": "[^"]*"/\n    "name": "forged"/' && del deeds/{id}"#)
        }
        Forgery::WrappedKey => format!(r#"echo '{{"format":1,"wrapped":"AAAA"}}' | put keys/{id}"#),
        Forgery::Snapshots => format!("edit_view {id} {WITHOUT_SNAPSHOTS} && del deeds/{id}"),
        Forgery::Copy => format!("edit_view {id} {ONE_COPY_BEHIND} && del deeds/{id}"),
        Forgery::Noise => format!("echo noise | put {id}"),
    };
    let remedy = match forgery {
        Forgery::Deletion | Forgery::Snapshots | Forgery::Copy | Forgery::Noise => {
            format!("sealblk disk recover {id} --yes")
        }
        Forgery::Name => format!("sealblk volume rename {id} {name}"),
        Forgery::WrappedKey => "true".to_owned(),
    };
    vec![
        line(host, format!("systemctl stop sealblk@{name}")),
        line(forger, forge(&change)),
        // Upkeep would delete what the view calls left over.
        line(host, "sleep 8".to_owned()),
        line(host, remedy),
        line(host, format!("systemctl start sealblk@{name}")),
    ]
}
