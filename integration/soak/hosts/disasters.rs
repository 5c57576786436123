//! The commands that leave a stopped disk with nothing but an old copy, and those that bring the disk back.

use super::script::{Facts, Line, line};
use crate::model::Model;
use crate::step::Disaster;

pub fn lines(name: &str, disaster: Disaster, model: &Model, facts: &Facts) -> Vec<Line> {
    let disk = &model.disks[name];
    let (&keeper, others) = facts.members.split_last().expect("a member");
    let id = &facts.volume;
    let link = format!("/var/lib/sealblk/{id}");
    let everywhere = |text: &'static str| model.setup.host_ids().map(move |host| line(host, text.to_owned()));
    let without_replica = |host, harm: &str| {
        let find = format!("copy=$(realpath {link})");
        line(
            host,
            format!(
                "{find} && systemctl stop sealblk-replica && {harm} && sync -f ${{copy%/*}} && systemctl start sealblk-replica"
            ),
        )
    };

    // After a scrub, each block has a checksum.
    let mut lines = vec![line(disk.host, format!("sealblk disk scrub {name} --repair"))];
    lines.extend(everywhere("systemctl stop sealblk-upkeep"));
    if disaster == Disaster::RemovedCopy {
        lines.push(line(disk.host, format!("sealblk disk remove-member {name} {keeper}")));
    }
    lines.push(line(disk.host, format!("systemctl stop sealblk@{name}")));
    if disaster != Disaster::RemovedCopy {
        lines.push(without_replica(keeper, &format!("mv $copy ${{copy%/*}}/.former-{id}-{TAG} && rm -f {link}")));
    }
    let harm = match disaster {
        Disaster::FormerBlock => "echo this block has rotted | dd of=$copy/data conv=notrunc",
        _ => &format!("rm -rf $copy {link}"),
    };
    lines.extend(others.iter().map(|&host| without_replica(host, harm)));
    lines.extend(everywhere("systemctl start sealblk-upkeep"));
    lines.push(line(keeper, "for round in 1 2 3 4; do sleep 1; sealblk replica clean --yes || exit; done".to_owned()));

    let recovery = match disaster {
        Disaster::RemovedCopy | Disaster::FormerCopy => format!("sealblk disk recover {name} --yes"),
        Disaster::FormerCopyInScript => format!(
            "sealblk drive recall {name} --tag {TAG} --yes && {{ sealblk disk salvage {name} --yes || \
             sealblk disk restore-view {name} --node {keeper} --yes; }}"
        ),
        // Upkeep rebuilds the copy, heals the block, and deletes the former copy.
        Disaster::FormerBlock => format!("! ls -d /var/lib/sealblk/_drives/*/*/.former-{id}-{TAG}"),
    };
    lines.push(line(keeper, recovery));
    lines.push(line(disk.host, format!("sealblk disk set {name} --copies {}", disk.copies)));
    lines.push(line(disk.host, format!("systemctl start sealblk@{name}")));
    lines.push(line(disk.host, "sealblk status".to_owned()));
    lines
}

/// The tag of the former copy.
const TAG: u32 = 1;
