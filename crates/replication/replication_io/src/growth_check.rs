//! Asks the copies of a volume whether they can grow to a size, before that size is stored anywhere.

use crate::measure::{Measurement, Measuring};
use block_io::size;
use model::{NodeName, View};
use replication::region::Regions;

/// Why a volume cannot grow to a size.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum GrowthObstacle {
    #[error(
        "its copy on node {node} can have at most {}, which is the limit of the file system or device there",
        rounded_down(*.max_bytes)
    )]
    TooLarge { node: NodeName, max_bytes: u64 },
    #[error("it can have at most {} until sealblk on node {node} is upgraded", size::exact(*.max_bytes))]
    EarlierRelease { node: NodeName, max_bytes: u64 },
    #[error("the drive of its copy on node {node} needs {} of free space for that", size::exact(TABLE_ROOM_BYTES))]
    Full { node: NodeName },
    #[error(
        "its copy on node {node} does not answer: {reason}. Try again when that node is back, or while the disk is in use"
    )]
    Silent { node: NodeName, reason: String },
}

/// Checks that the copies in `view` can grow to `size_bytes`.
///
/// A copy that does not answer is an obstacle only if it is in sync and the size needs larger regions, because such a size is
/// stored before the copies grow.
pub fn check(measuring: &Measuring<'_>, view: &View, size_bytes: u64) -> Result<(), GrowthObstacle> {
    let members: Vec<_> = view.present().cloned().collect();
    let answers = measuring.try_copies(members.clone());
    // A node without a copy answers with its drives.
    for copy in answers.iter().flatten().filter(|copy| copy.space.drives.is_empty()) {
        check_copy(copy, view.size_bytes, size_bytes)?;
    }
    for (member, answer) in members.into_iter().zip(answers) {
        let reason = match answer {
            Ok(copy) if copy.space.drives.is_empty() => continue,
            Ok(_) => "the node has lost it".to_owned(),
            Err(error) => error.to_string(),
        };
        if view.is_in_sync(&member.node) && needs_larger_regions(view.size_bytes, size_bytes) {
            return Err(GrowthObstacle::Silent { node: member.node, reason });
        }
    }
    Ok(())
}

/// Whether the copies of a volume have to merge their regions for a growth.
pub fn needs_larger_regions(present_bytes: u64, size_bytes: u64) -> bool {
    size_bytes > Regions::of(present_bytes).max_bytes()
}

fn check_copy(copy: &Measurement, present_bytes: u64, size_bytes: u64) -> Result<(), GrowthObstacle> {
    let node = copy.node.clone();
    match copy.space.size_max_bytes {
        Some(max_bytes) if size_bytes > max_bytes => Err(GrowthObstacle::TooLarge { node, max_bytes }),
        _ if !needs_larger_regions(present_bytes, size_bytes) => Ok(()),
        None => Err(GrowthObstacle::EarlierRelease { node, max_bytes: Regions::of(present_bytes).max_bytes() }),
        Some(_) if copy.space.free_bytes < TABLE_ROOM_BYTES => Err(GrowthObstacle::Full { node }),
        Some(_) => Ok(()),
    }
}

/// Writes a limit so that a user can ask for that size. A file on ext4 ends just below 16 TiB.
fn rounded_down(bytes: u64) -> String {
    if bytes < 1 << 40 { size::exact(bytes) } else { format!("{} GiB", bytes >> 30) }
}

/// The free space that a new region table needs, with a margin. A table has at most 8.2 MiB.
const TABLE_ROOM_BYTES: u64 = 64 << 20;

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::FreeSpace;

    #[test]
    fn larger_regions_need_this_release_and_room_for_a_table() {
        let node: NodeName = "a".parse().unwrap();
        let checked = |size_max_bytes, free_bytes, size_bytes| {
            let space = FreeSpace { size_max_bytes, free_bytes, ..FreeSpace::default() };
            check_copy(&Measurement { node: node.clone(), space, modified: None }, 1 << 30, size_bytes)
        };
        assert_eq!(checked(None, 0, 4 << 40), Ok(()));
        assert_eq!(checked(Some(8 << 40), 1 << 30, 8 << 40), Ok(()));
        let earlier = GrowthObstacle::EarlierRelease { node: node.clone(), max_bytes: 4 << 40 };
        assert_eq!(checked(None, 1 << 30, 5 << 40), Err(earlier));
        assert_eq!(checked(Some(8 << 40), 1 << 20, 5 << 40), Err(GrowthObstacle::Full { node: node.clone() }));
        let too_large = GrowthObstacle::TooLarge { node: node.clone(), max_bytes: 2 << 40 };
        assert_eq!(checked(Some(2 << 40), 1 << 30, 3 << 40), Err(too_large));
        let on_ext4 = checked(Some((16 << 40) - 4096), 1 << 30, 16 << 40).unwrap_err();
        assert!(on_ext4.to_string().contains("at most 16383 GiB"), "{on_ext4}");
    }
}
