//! What an earlier release does not know of a site that `sealblk site` has set up.

use super::volumes::DROP_CLASS;
use super::{GoBackError, Obstacle, Release, Remedy};
use crate::dump_file::DumpFile;
use crate::node::HostAddress;
use crate::record::{HostRecord, Stage};
use crate::{SiteFiles, theft};
use host_disks::Host;
use manager::site::hosts::label;

pub fn obstacles(host: &Host, release: Release) -> Result<Vec<Obstacle>, GoBackError> {
    let root = &host.root;
    let record = HostRecord::read(&SiteFiles::new(root))?;
    let Some(record) = record else { return Ok(Vec::new()) };
    let mut obstacles = Vec::new();
    let mut add = |what: &str, advice: &str| {
        let what = format!("{release} cannot {what}");
        obstacles.push(Obstacle { subject: "the site".to_owned(), what, remedy: Remedy::ByHand(advice.to_owned()) });
    };
    if release < Release::minor(10)
        && let Some(stolen) = theft::unanswered(&SiteFiles::new(root))?
    {
        add("finish the answer to a theft", &format!("run `sealblk site shut-out {stolen}`"));
    }
    if release >= Release::minor(9) {
        return Ok(obstacles);
    }
    if record.stage == Stage::Recovering {
        add("finish a recovery", "run `sealblk site recover`");
    }
    let dump = DumpFile::read(&DumpFile::path(&root.replica_root()))?.map(|file| file.dump).unwrap_or_default();
    if matches!(record.node.address, HostAddress::Name(_)) || crate::node::has_host_names(&dump) {
        add("look after hosts that have a name as their address", "give each an IP address with `sealblk site move`");
    }
    for view in dump.volumes().filter_map(|volume| dump.view(volume)) {
        if !view.is_deleted() && !view.class().is_default() {
            add(&format!("read the list of copies of {}, which names a class of drives", label(&view)), DROP_CLASS);
        }
    }
    if !crate::replace_ca::awaited(dump).is_empty() {
        add("finish the replacement of the authority", "run `sealblk site replace-ca`");
    }
    Ok(obstacles)
}
