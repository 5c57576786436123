//! `sealblk disk map` and `disk unmap`: the block device of a disk, which the service `sealblk-map@` keeps.

use std::path::Path;

use clap::Args;

use super::host::{read_disk, this_host};
use crate::cli::{CliError, output, usage};
use admin::discovery::SERVED;
use block_device::mapping::{Mapping, MappingState};
use block_device::mounts;
use host_disks::{DiskError, Service, users};
use manager::Handle;
use model::DiskName;

#[derive(Args)]
#[command(after_help = usage::examples(MAP_EXAMPLES))]
pub struct MapArgs {
    /// Name of the disk, as in /etc/sealblk/disks/NAME.yaml
    #[arg(value_name = "DISK")]
    name: DiskName,
}

const MAP_EXAMPLES: &str = "  \
  sealblk disk map data && mkfs.ext4 /run/sealblk/data.device
  sealblk disk map data && mount /run/sealblk/data.device /srv/data";

#[derive(Args)]
#[command(after_help = usage::examples(UNMAP_EXAMPLES))]
pub struct UnmapArgs {
    /// Name of the disk
    #[arg(value_name = "DISK")]
    name: DiskName,
    /// Remove the device even while it is in use, for example when the disk is gone. Programs that use the device get
    /// I/O errors, and lose unflushed writes
    #[arg(long)]
    force: bool,
}

const UNMAP_EXAMPLES: &str = "  \
  umount /srv/data && sealblk disk unmap data
  sealblk disk unmap data --force";

pub fn map(args: &MapArgs) -> Result<(), CliError> {
    let name = &args.name;
    let disk = read_disk(name)?;
    let _lock = this_host().lock_settled(name)?;
    let refused = |reason| CliError::NotMapped { name: name.clone(), reason };
    let mapping = mapping_of(name.as_str());
    let was_working = matches!(mapping.state(), MappingState::Working(_));
    let libvirt_vm = || users::libvirt_vm_of(&this_host().root, &disk);
    if !was_working && let Some(user) = users::machine_of(&disk)?.or_else(libvirt_vm) {
        return Err(refused(user.to_string()));
    }
    if let MappingState::Broken(device) = mapping.state()
        && let Some(mounted) = mounts::of_device(device)?.pop()
    {
        return Err(refused(format!("its failed device is still mounted at {}: unmount that", mounted.dir.display())));
    }
    let service = service_of(name.as_str());
    if let MappingState::Working(device) = mapping.state()
        && service.property("ActiveState")? == "deactivating"
        && let Some(mounted) = mounts::of_device(device)?.pop()
    {
        return Err(refused(format!("its service is stopping, and waits until you unmount {}", mounted.dir.display())));
    }
    if let Err(error) = service.enable_and_start() {
        if !was_working {
            service.disable_and_stop()?;
        }
        return Err(error.into());
    }
    let MappingState::Working(device) = mapping.state() else {
        return Err(refused(format!("its device has ended at once: see `journalctl -u sealblk-map@{name}`")));
    };
    let link = mapping.link().display();
    output::print(&format!("disk {name} is the block device {link}, which is {} now\n", device.path().display()))
}

pub fn unmap(args: &UnmapArgs) -> Result<(), CliError> {
    let name = &args.name;
    this_host().systemd.check_running().map_err(DiskError::from)?;
    if !is_mapped(name.as_str()) {
        read_disk(name)?;
        return output::print(&format!("disk {name} is not mapped\n"));
    }
    let mapping = mapping_of(name.as_str());
    // Another command may have the lock, and wait for the device.
    if args.force {
        mapping.abandon()?;
    }
    let _lock = this_host().lock(name)?;
    mapping.remove()?;
    service_of(name.as_str()).disable_and_stop()?;
    for dir in host_disks::mounts::mounted_at_boot(&this_host().root, name.as_str()).unwrap_or_default() {
        log::warn!(
            "the next boot maps the disk again, unless you remove the line for {} from /etc/fstab",
            dir.display()
        );
    }
    output::print(&format!("unmapped disk {name}\n"))
}

/// Whether a disk has a block device, or gets one at the next boot.
pub fn is_mapped(name: &str) -> bool {
    users::is_mapped(&this_host().root, name)
}

/// Fails if a volume is that of a mapped disk. Its device would fail after a change, even while no process serves it.
pub fn check_not_mapped(volume: &Handle) -> Result<(), CliError> {
    match volume.disk() {
        Some(disk) if is_mapped(&disk.name) => Err(CliError::Mapped { name: disk.name.clone() }),
        _ => Ok(()),
    }
}

/// The place of a disk's device, as `sealblk-map@.service` has it.
fn mapping_of(name: &str) -> Mapping {
    Mapping::new(Path::new(SERVED).join(format!("{name}.device")))
}

fn service_of(name: &str) -> Service {
    Service::named(format!("sealblk-map@{name}"))
}
