//! A booted host with its drives: one for `/etc` and `/var/lib`, and three for copies.

use std::fs;
use std::mem;
use std::path::{Path, PathBuf};
use std::process::Command;

use fastrand::Rng;
use support::host::Host;
use support::loopback::run;
use support::network::Network;

use super::drive::{Drive, Health};
use super::medium::Medium;
use crate::step::HostId;

pub struct Node {
    // The drives are dropped first, so that no process of the host waits for one.
    system: Bay,
    pub bays: Vec<Bay>,
    pub host: Host,
    pub id: HostId,
    /// The script that mounts the drives before a boot.
    mounts: PathBuf,
}

/// The place for a drive.
pub struct Bay {
    pub slot: Slot,
    state: BayState,
    /// The space that the empty file system takes.
    pub overhead_bytes: u64,
}

#[derive(Clone, Copy)]
pub struct Slot {
    /// The drive's name, as `CLASS/NAME`.
    pub name: &'static str,
    format: &'static str,
    mount_options: &'static str,
}

enum BayState {
    Running(Drive),
    Off(Medium),
    Dead,
}

impl Node {
    /// Boots a new host with the files of `folder/layer`. All hosts mount `folder/shared`.
    pub fn boot(id: HostId, network: &Network, folder: &Path, random: &mut Rng) -> Node {
        let system = Bay::with_new_drive(SYSTEM, random);
        let bays: Vec<Bay> = SLOTS.into_iter().map(|slot| Bay::with_new_drive(slot, random)).collect();
        let mounts = folder.join(format!("{id}.sh"));
        write_mounts(&mounts, &system, &bays);
        let before_boot = format!("name={id} shared='{}/shared'; . '{}'", folder.display(), mounts.display());
        let host = Host::boot_as_node(network, id.index(), &folder.join("layer").to_string_lossy(), &before_boot);
        let mut node = Node { system, bays, host, id, mounts };
        node.drives().for_each(Drive::bind_to_mount);
        for bay in &mut node.bays {
            bay.overhead_bytes = bay.used_bytes(&node.host);
        }
        node
    }

    pub fn is_on(&self) -> bool {
        self.system.drive().is_some()
    }

    pub fn set_health_of_all(&self, health: Health) {
        self.drives().for_each(|drive| drive.set_health(health));
    }

    pub fn cut_power(&mut self) {
        self.system.cut_power();
        self.bays.iter_mut().for_each(Bay::cut_power);
        self.host.cut_power();
    }

    pub fn shut_down(&mut self) {
        self.host.shut_down();
        self.cut_power();
    }

    pub fn boot_again(&mut self) {
        self.system.power_up();
        self.bays.iter_mut().for_each(Bay::power_up);
        write_mounts(&self.mounts, &self.system, &self.bays);
        self.host.boot_again_in_any_state();
        self.drives().for_each(Drive::bind_to_mount);
    }

    /// Gives a host that is off an empty drive for its system.
    pub fn replace_system(&mut self, random: &mut Rng) {
        self.system = Bay::with_new_drive(SYSTEM, random);
    }

    /// Mounts the drives again that were away.
    pub fn bring_drives_back(&mut self) {
        for bay in &mut self.bays {
            if matches!(bay.state, BayState::Off(_)) {
                bay.power_up();
                bay.mount_anew(&self.host);
            }
        }
    }

    fn drives(&self) -> impl Iterator<Item = &Drive> {
        self.bays.iter().chain([&self.system]).filter_map(Bay::drive)
    }
}

impl Bay {
    fn with_new_drive(slot: Slot, random: &mut Rng) -> Bay {
        let drive = Drive::power_up(Medium::new(random.fork()));
        run(Command::new("sh").arg("-c").arg(format!("{} {}", slot.format, drive.device())));
        Bay { slot, state: BayState::Running(drive), overhead_bytes: 0 }
    }

    pub fn mount_point(&self) -> String {
        format!("/var/lib/sealblk/_drives/{}", self.slot.name)
    }

    pub fn drive(&self) -> Option<&Drive> {
        match &self.state {
            BayState::Running(drive) => Some(drive),
            BayState::Off(_) | BayState::Dead => None,
        }
    }

    pub fn used_bytes(&self, host: &Host) -> u64 {
        let used = host.run(&format!("df --block-size=1 --output=used {} | tail -n 1", self.mount_point()));
        used.trim().parse().expect("a number of bytes")
    }

    pub fn is_dead(&self) -> bool {
        matches!(self.state, BayState::Dead)
    }

    pub fn destroy(&mut self) {
        self.state = BayState::Dead;
    }

    pub fn cut_power(&mut self) {
        self.state = match mem::replace(&mut self.state, BayState::Dead) {
            BayState::Running(drive) => BayState::Off(drive.cut_power()),
            other => other,
        };
    }

    pub fn unmount(&self, host: &Host) {
        host.run(&format!("umount --no-canonicalize --lazy {} || true", self.mount_point()));
    }

    pub fn replace(&mut self, host: &Host, random: &mut Rng) {
        self.state = Bay::with_new_drive(self.slot, random).state;
        self.mount_anew(host);
    }

    fn power_up(&mut self) {
        self.state = match mem::replace(&mut self.state, BayState::Dead) {
            BayState::Off(medium) => BayState::Running(Drive::power_up(medium)),
            other => other,
        };
    }

    fn mount_anew(&self, host: &Host) {
        let drive = self.drive().expect("a drive");
        let device = drive.device();
        self.unmount(host);
        host.run(&format!("[ -e {device} ] || mknod {device} b 7 {}", device.trim_start_matches("/dev/loop")));
        host.run(&self.mount_command(drive));
        drive.bind_to_mount();
    }

    /// A command for the host's root folder.
    fn mount_command(&self, drive: &Drive) -> String {
        format!("mount --mkdir {} {} .{}\n", self.slot.mount_options, drive.device(), self.mount_point())
    }
}

fn write_mounts(script: &Path, system: &Bay, bays: &[Bay]) {
    let mut text = format!("system={}\n{}", system.drive().expect("a drive").device(), include_str!("before-boot.sh"));
    for bay in bays {
        text.extend(bay.drive().map(|drive| bay.mount_command(drive)));
    }
    fs::write(script, text).expect("writing a script");
}

const EXT4: &str = "mkfs.ext4 -q -b 4096 -m 0 -N 4000 -J size=4 -E lazy_itable_init=0,nodiscard";
const SYSTEM: Slot = Slot { name: "root", format: EXT4, mount_options: "-t ext4" };
pub const SLOTS: [Slot; 3] = [
    Slot { name: "default/x", ..SYSTEM },
    // Processes may still have files open on the device from before a power cut.
    Slot { name: "default/y", format: "mkfs.xfs -q -K", mount_options: "-t xfs -o nouuid" },
    Slot { name: "fast/z", ..SYSTEM },
];
