//! Tells the class of drives that a volume keeps to, and whether a site can give a volume some class.

use crate::site::hosts::{HostSite, Reading};
use crate::site::{Answer, Node, Site, Standing};
use crate::{Handle, Kind, ManagerError, VolumeOptions, local_drives};
use model::{DriveClass, NewMember, NodeName, View};
use tls::Configs;

/// Why a volume cannot have a class.
#[derive(Debug, thiserror::Error)]
pub enum ClassRefusal {
    #[error("node {0} knows no classes of drives: upgrade sealblk on all nodes first")]
    OldNode(NodeName),
    #[error("node {0} does not list its drives, and may be too old for classes: see `sealblk node list`")]
    UnseenNode(NodeName),
    #[error("node {node} has no drive of the class {class} that takes copies: see `sealblk drive list` and --class")]
    NotOnMember { node: NodeName, class: DriveClass },
    #[error(
        "only {fit} of the site's nodes have a drive of the class {class}, and the disk needs {wanted}: see `sealblk drive list`"
    )]
    TooFewNodes { class: DriveClass, fit: usize, wanted: usize },
    #[error("this host has no mounted drive of the class {0} with room: see `sealblk drive list` and --class")]
    NotOnHost(DriveClass),
    #[error("the disk's process is of an earlier release, which knows no classes: reload its service")]
    OldWriter,
}

/// The class that the clones and the restores of a volume keep to. `None` if the volume is in the usual place.
pub fn of_volume(volume: &Handle) -> Result<Option<DriveClass>, ManagerError> {
    Ok(match volume.kind()? {
        Kind::Copies(replicated) => Some(replicated.view()?.upkeep.class).filter(|class| !class.is_default()),
        Kind::Folder(dir) | Kind::OneCopy(dir) => local_drives::drive_under(dir).map(|drive| drive.class().clone()),
    })
}

/// Asks the site whether a new volume of a class can have these members. A member that is silent fails the creation itself.
pub fn check_new(
    class: &DriveClass,
    members: &[NewMember],
    options: &VolumeOptions,
    configs: &Configs,
) -> Result<(), ManagerError> {
    if class.is_default() {
        return Ok(());
    }
    let mut reading = match options.view_place()?.object() {
        Some(_) => Reading { site: Site::default(), unreadable: Vec::new() },
        None => HostSite::open(options)?.read()?,
    };
    for member in members {
        reading.site.nodes.insert(member.node.clone(), Node::new(member.address.clone(), None, Standing::Open));
    }
    reading.survey(configs, &[]);
    check_releases(&reading)?;
    for member in members {
        let node = &reading.site.nodes[&member.node];
        if node.inventory().is_some() && node.best_drive(class).is_none() {
            return Err(ClassRefusal::NotOnMember { node: member.node.clone(), class: class.clone() }.into());
        }
    }
    Ok(())
}

/// Checks that a surveyed site has a drive of a class for each copy of a volume.
pub fn check_change(reading: &Reading, view: &View, class: &DriveClass) -> Result<(), ClassRefusal> {
    if !class.is_default() {
        check_releases(reading)?;
    }
    let is_fit = |name: &NodeName, node: &Node| {
        let is_staying = view.member_on(name).is_some() && !node.is_leaving();
        let is_there = reading.site.drive_of(name, view.volume).is_some_and(|drive| drive.name.class() == class);
        let has_root = is_staying && node.closed_root(class).is_some();
        (is_staying || node.standing == Standing::Open) && (is_there || has_root || node.best_drive(class).is_some())
    };
    let fit = reading.site.nodes.iter().filter(|(name, node)| is_fit(name, node)).count();
    let wanted = view.wanted_copies();
    if fit < wanted {
        return Err(ClassRefusal::TooFewNodes { class: class.clone(), fit, wanted });
    }
    Ok(())
}

/// Fails if a node of a surveyed site may run 0.8.0, whose commands fail beside any view with a class. Once the site has
/// such a view, a node that is down stands in the way of no further one.
fn check_releases(reading: &Reading) -> Result<(), ClassRefusal> {
    let has_classes = reading.site.volumes.iter().any(|volume| !volume.view.class().is_default());
    for (name, node) in &reading.site.nodes {
        if !node.is_expected(reading.volumes_on(name).count()) {
            continue;
        }
        match &node.answer {
            Answer::Inventory(inventory) if inventory.knows_drives => {}
            Answer::Inventory(_) | Answer::Outdated => return Err(ClassRefusal::OldNode(name.clone())),
            Answer::Silent | Answer::DriveFault(_) if has_classes => {}
            Answer::Silent | Answer::DriveFault(_) => return Err(ClassRefusal::UnseenNode(name.clone())),
        }
    }
    Ok(())
}
