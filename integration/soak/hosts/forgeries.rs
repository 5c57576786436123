//! The records and files that a node without keys changes for a stopped disk, and the commands that bring the disk back.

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
        Forgery::Replay => format!("put {id} </run/earlier-view && put deeds/{id} </run/earlier-deed"),
        Forgery::Drive => format!(
            "systemctl stop sealblk-replica && cd /var/lib/sealblk && echo noise >.site-dump.json && \
             for file in {id}/view.json*; do edit_file $file {WITHOUT_SNAPSHOTS}';'{ONE_COPY_BEHIND}; done && \
             systemctl start sealblk-replica && echo noise | put {id} && del deeds/{id}"
        ),
    };
    let remedy = match forgery {
        Forgery::Name => format!("sealblk volume rename {id} {name}"),
        Forgery::WrappedKey => "true".to_owned(),
        // The other copies cannot tell that the later view has had no writes.
        Forgery::Drive => format!("sealblk disk recover {id} --yes --give-up"),
        _ => format!("sealblk disk recover {id} --yes"),
    };
    let mut lines = vec![line(host, format!("systemctl stop sealblk@{name}"))];
    if forgery == Forgery::Replay {
        lines.push(line(forger, forge(&format!("get {id} >/run/earlier-view && get deeds/{id} >/run/earlier-deed"))));
        // Each claim stores a view.
        lines.push(line(host, format!("sealblk disk scrub {name} --repair")));
    }
    lines.extend([
        line(forger, forge(&change)),
        // Upkeep would delete what the view calls left over.
        line(host, "sleep 8".to_owned()),
        line(host, remedy),
        line(host, format!("systemctl start sealblk@{name}")),
    ]);
    lines
}
