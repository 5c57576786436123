//! The table of all problems. Scripts and accepted warnings depend on a problem's name, so a name never changes.

use std::fmt::Display;

use uuid::Uuid;

use super::remedies::{ADD_HOSTS, BACK_UP, SAVE_IN_CLUSTER, UNLOCK, WRAP};
use super::{Bytes, Entry, Finding, Kind, Seconds, kebab_case};
use crate::proof::Guarantee;
use host_disks::sockets::MENDING_UNIT;
use keys::ring::KeyId;
use manager::shared_settings::UNCONFIRMED;
use manager::words::one_line;
use model::NodeName;

/// Defines [`Problem`] and [`CATALOG`]. An entry is a variant, its [`Kind`] or `Warning`, its description and its remedy.
macro_rules! problems {
    (@kind Warning) => { None };
    (@kind $kind:ident) => { Some(Kind::$kind) };
    ($(
        #[doc = $meaning:literal]
        $name:ident $({ $($field:ident: $type:ty),* })? => $kind:ident, $description:literal, $remedy:literal;
    )*) => {
        /// Something that is wrong, that was not seen, or that is a risk. The fields for a remedy are quoted for a shell.
        #[derive(Debug)]
        pub enum Problem {
            $(#[doc = $meaning] $name $({ $($field: $type),* })?,)*
        }

        impl Problem {
            /// Puts the problem of a subject into words.
            pub fn of(self, subject: impl Display) -> Finding {
                Finding { subject: subject.to_string(), ..self.without_subject() }
            }

            pub(crate) fn without_subject(self) -> Finding {
                match self {
                    $(Problem::$name $({ $($field),* })? => Finding {
                        code: kebab_case(stringify!($name)),
                        kind: problems!(@kind $kind),
                        subject: String::new(),
                        description: one_line(&format!($description)),
                        remedy: format!($remedy),
                        owner: None,
                    },)*
                }
            }
        }

        /// All problems, for the manual.
        pub const CATALOG: &[Entry] =
            &[$(Entry { variant: stringify!($name), kind: problems!(@kind $kind), meaning: $meaning.trim_ascii() },)*];
    };
}

problems! {
    // What was not seen

    /// A file, a process or a store does not answer, or cannot be read.
    Unseen { reason: String, remedy: String } => Unseen, "{reason}", "{remedy}";
    /// A guarantee is not proven, and no other problem says why.
    Unproven { guarantee: Guarantee, reason: String, log: &'static str } => Unseen,
        "`{guarantee}` is not proven: {reason}",
        "sealblk status    # once more; if this stays, see `{log}`";
    /// The service `sealblk-upkeep` of a host does not answer.
    HostUnseen { node: NodeName, reason: String } => Unseen,
        "{reason}, so other hosts see neither its disks, nor its backups or certificate",
        "systemctl restart sealblk-upkeep    # on {node}; it needs this release, and its port";
    /// A host has release 0.9.0, which reports its problems and proves nothing.
    EarlierRelease => Warning,
        "has an earlier release, which does not prove that its disks are well",
        "upgrade that host";
    /// The host keeps copies, and its defaults do not say where their lists are.
    NoStore => Warning,
        "has copies that this host cannot ask",
        "write `view` into /etc/sealblk/defaults.yaml, or run `sealblk status` on a host that has it";
    /// The status has a cluster's kubeconfig, and no certificate for its nodes.
    ClusterUnasked => Warning,
        "has no certificate, so the cluster's volumes are not proven",
        "kubectl -n sealblk-system exec deploy/sealblk-tools -- sealblk status";

    // Served

    /// The disk has settings or a socket, and no host serves it.
    NoProcess { remedy: String } => NotServed, "no process serves it", "{remedy}";
    /// The guest is refused, or has been waiting for 30 seconds.
    GuestHindered { disk: String, reason: String } => NotServed, "its guest {reason}", "sealblk disk status {disk}";
    /// Too few copies are in sync for the failure mode.
    WritesWait { disk: String } => NotServed,
        "its writes wait for copies",
        "sealblk disk status {disk}    # they go on when a copy is back, or upkeep has replaced it";
    /// A clone cannot read its origin.
    OriginFails { disk: String, reason: String } => NotServed,
        "its origin fails: {reason}",
        "sealblk disk status {disk}";
    /// The block device of a mapped disk has failed.
    DeviceFailed { disk: String } => NotServed,
        "its block device has failed",
        "sealblk disk map {disk}    # after you have unmounted it";
    /// libvirt has taken the socket from its group.
    SocketDisowned => NotServed,
        "its socket belongs to root:root, so QEMU cannot connect",
        "systemctl start {MENDING_UNIT}";
    /// The socket for the VM was deleted under its process.
    SocketLost { disk: String } => NotServed,
        "its socket is gone, so no VM can connect",
        "systemctl stop sealblk@{disk}; systemctl start sealblk@{disk}";
    /// Files of a disk were deleted or replaced under its process, as by a restore of files.
    FilesUnlinked { disk: String } => NotServed,
        "its process writes to files that were deleted or replaced, and that the next process will not find",
        "sealblk disk status {disk}    # first rescue them as docs/failures/what-happens.md says; a restart of the service then takes the files that are there now";
    /// A VM of libvirt runs, and is not connected to its disk.
    VmWithoutDisk { disk: String, vm: String } => NotServed,
        "the VM {vm} runs, and is not connected to it",
        "journalctl --lines 20 --unit sealblk@{disk}    # the VM may need a new start";
    /// A VM that starts with its host has not got its disks yet. sealblk keeps trying.
    VmNotStarted { vm: String, reason: String } => NotServed,
        "has not started yet: {reason}",
        "virsh start {vm}    # after mending the disk; sealblk tries that by itself";
    /// A VM has moved, and its old host would still start it after a power cut or a shutdown of the site.
    VmLeftBehind { vm: String, home: NodeName } => Warning,
        "has last run on {home}, and still starts with this host",
        "virsh autostart --disable {vm}    # and enable that on {home}";
    /// A VM that moves to another host would find another volume under the name of its disk.
    NameShared { disk: String, volume: String } => Warning,
        "on other hosts, its name means the volume {volume}",
        "sealblk disk rename {disk} NEW    # and change the socket in the definition of its VM";
    /// VMs on several hosts have the disk, and none migrates.
    VmRunsTwice { nodes: String, vm: String, other: NodeName } => NotServed,
        "VMs on {nodes} have it at once",
        "virsh destroy {vm}    # on {other}; only if that VM is the spare one";
    /// A VM was restored on another host, and its old host has started it, too.
    VmHasTwin { vm: String, first: NodeName, other: NodeName } => NotServed,
        "runs on {first} and on {other}",
        "virsh destroy {vm}    # on the host that has the spare one; then undefine it there";
    /// VMs without libvirt are connected on several hosts, as before a migration.
    VmWaits { nodes: String } => Warning,
        "VMs on {nodes} are connected to it",
        "finish the migration, or end the spare VM";
    /// Two VMs of one host name the disk.
    VmsShareDisk { first: String, other: String, target: String } => NotServed,
        "the VMs {first} and {other} both name it, as after virt-clone",
        "virsh detach-disk --config --domain {other} {target}    # if the disk is not that VM's";
    /// The host of the disk is down or removed.
    HostLost { node: NodeName } => NotServed,
        "was served by {node}, and no host serves it now",
        "sealblk disk attach --from {node}    # on the host that takes over";
    /// The disk's settings were lost with its host.
    HostReinstalled { disk: String } => NotServed,
        "its host was installed anew, so no host serves it or backs it up",
        "sealblk disk attach {disk}    # on the host that takes over";
    /// A directory has had nightly backups, and its settings are gone.
    SettingsLost { dir: String } => NotServed,
        "has lost its settings, so nothing serves it or backs it up",
        "sealblk disk attach {dir}";
    /// The settings name a volume that was deleted.
    VolumeDeleted { disk: String } => NotServed,
        "its settings name a deleted volume, as after `disk rekey` on another host",
        "sealblk disk attach {disk} || sealblk disk detach {disk}";
    /// A pod or a VM stays on a lost node of a cluster.
    WorkloadWaits { reason: String, remedy: String } => NotServed, "{reason}", "{remedy}";
    /// The volume is detached, parked, or was never a disk.
    NoHost { disk: String } => Warning, "no host serves it or backs it up", "sealblk disk attach {disk}";
    /// The disk's service is not enabled.
    NotAtBoot { disk: String } => Warning, "is not served after the next boot", "systemctl enable sealblk@{disk}";
    /// A restore, a move or a change of key runs, or was interrupted.
    Unfinished { work: &'static str, remedy: String } => Warning, "its {work}", "{remedy}";

    // Copies

    /// The disk or its origin lacks a copy in sync, or a copy has to be replaced.
    Degraded { state: String, remedy: String } => Copies, "{state}", "{remedy}";
    /// Upkeep has yet to add copies, after a recovery or after hosts have joined.
    CopiesOwed { disk: String, present: usize, wanted: usize } => Copies,
        "has {present} of {wanted} copies, and upkeep adds the others",
        "sealblk disk set {disk} --copies {wanted}    # if that does not begin; or choose fewer";
    /// The directory of a disk without copies is missing.
    DirectoryLost { dir: String } => Copies,
        "its directory {dir} is missing",
        "mount --all    # or see `sealblk disk recover`";
    /// That directory lacks a file, or its drive fails.
    DirectoryFails { disk: String, reason: String } => Copies,
        "its directory cannot be used: {reason}",
        "sealblk disk recover {disk}    # shows what is left; first save the data through a VM that still runs";
    /// The files of a copy in use were deleted, cut or replaced. Beside a sound copy, the writer gives that copy up.
    CopyLacksFiles { disk: String, node: NodeName } => Copies,
        "its copy on {node} has files that were deleted or replaced, and lasts only while that copy stays open",
        "sealblk disk status {disk}    # a sound copy replaces that one; without any, stop nothing before the guest has saved its data";
    /// A drive has a copy of a volume that the store does not know.
    ViewLost { remedy: String } => Copies, "has copies, and no list of copies", "{remedy}";
    /// A volume was deleted by an outdated list of copies, as after a restore of the store.
    CopyAfterDeletion { disk: String, node: NodeName } => Warning,
        "is deleted, and {node} has a later copy, which a clone may need",
        "sealblk disk recover {disk}    # then recover its clones, and delete it again";
    /// A process that served the disk before a recovery still does.
    WriterOutdated => NotServed,
        "a process from before its recovery still writes to it, and the next backup or repair would take it from that guest",
        "shut its VM down, and restart its service or its pod";
    /// A former copy may have the last writes before a crash.
    DisputedCopy { node: NodeName, remedy: String } => Space,
        "{node} keeps a former copy, which may have the last writes before a crash",
        "{remedy}";
    /// `site shut-out` has begun, and the site still has a key that the thief has.
    TheftUnanswered { node: NodeName } => Certificate,
        "some are still those that were stolen with {node}",
        "sealblk site shut-out {node}    # says what is left to do";
    /// The disk has a key that a thief has, too, as after the restore of a backup from before `site shut-out`.
    KeyStolen { disk: String } => Certificate,
        "has a key that was stolen with a host",
        "sealblk disk rekey {disk}";
    /// The view of a volume with copies deletes it, and its deed does not.
    UnsignedDeletion { volume: Uuid } => Service,
        "is listed as deleted, which its key has not signed, so its copies stay",
        "sealblk disk recover {volume}    # unless you have deleted it: then run `sealblk replica clean` on its nodes";
    /// The view of a volume is not signed, and takes something away that a copy has.
    UnsignedView { volume: Uuid, objection: String } => Service,
        "does not start, as its key has not signed its list of copies, and {objection}",
        "sealblk disk recover {volume}";
    /// The view of a volume has a name that its deed lacks.
    UnsignedName { volume: Uuid, signed: String } => Service,
        "is listed under a name that its key has not signed, so no host attaches it",
        "sealblk volume rename {volume} {signed}    # the name that it has had";
    /// A disk of a site has one copy.
    OneCopy { remedy: String } => Warning, "has a single copy, and is lost with its node", "{remedy}";
    /// A clone has neither a PVC nor a PersistentVolume.
    StrayClone { object: String } => Warning,
        "has neither a PVC nor a PersistentVolume, as after the deletion of a pending PVC",
        "sealblk volume delete kubernetes:{object}    # unless you need its data";
    /// A deleted volume or snapshot keeps its space for a clone that no `Volume` describes.
    HeldForLostClone { object: String } => Warning,
        "keeps deleted data for a clone that is not found, or that a silent node may have",
        "sealblk disk gc kubernetes:{object}    # says what keeps the space";
    /// A node of a cluster has lost a drive before it has first answered the present controller.
    DriveForgotten { node: String, count: usize } => Warning,
        "has come back without {count} of its drives, of which its root is one. Deletions of snapshots and volumes wait, even if you accept this warning, as such a drive may have clones that a restore of etcd has lost",
        "kubectl annotate node {node} sealblk.io/drives-    # this gives up all missing drives, so first mount those that still exist";
    /// A disk has two copies, and the site has nodes for three.
    TwoCopies { disk: String } => Warning,
        "has two copies, although the site has nodes for three",
        "sealblk disk set {disk} --copies 3";
    /// Copies share a host or a zone, although the site has others.
    CopiesTogether { place: String, disk: String, from: NodeName, to: NodeName } => Warning,
        "can lose several copies at once, as {place}",
        "sealblk disk move {disk} {from} {to}";
    /// Upkeep cannot prove that an old copy is needless.
    OldCopy { node: NodeName, remedy: String } => Warning,
        "{node} keeps an old copy that is damaged, or may have data that the others lack",
        "{remedy}";
    /// A copy that does not open belongs to no volume that the store knows.
    UnknownCopy { node: NodeName, remedy: String } => Warning,
        "has no list of copies, and its copy on {node} does not open. Make that copy readable, or delete its directory if you know that it is needless",
        "{remedy}";
    /// A copy that is away may have the last writes.
    CopyAhead { node: NodeName } => Warning,
        "the copy on {node} may have writes that the others lack",
        "keep the drive of {node} until that copy is in sync again";
    /// A restore has taken the name of a volume without copies.
    ReplacedVolume { volume: Uuid } => Warning,
        "has lost its copies, and a restore has taken its name",
        "sealblk volume delete {volume}    # unless a node may return with later writes";
    /// A copy of such a volume has returned.
    ReturnedVolume { volume: Uuid } => Warning,
        "has a copy in sync, which may be newer than the restore that has taken its name",
        "sealblk disk attach {volume}    # to look at it";

    // Data

    /// Blocks are damaged, and were not healed.
    BlocksLost { disk: String, size: Bytes } => Damage,
        "{size} cannot be read, or differ between the copies",
        "sealblk disk status {disk}";
    /// The image or the snapshot behind an unfilled disk is missing or changed.
    OriginLost { reason: String, remedy: String } => Damage, "is not filled, and has lost its origin: {reason}", "{remedy}";
    /// A read of an unfilled clone has met a damaged block of its origin.
    OriginDamaged { disk: String, offset: u64 } => Damage,
        "a read at byte {offset} has met a damaged block of its origin",
        "sealblk disk fill {disk}    # copies what can be read, and names the rest";
    /// A scheduled scrub is late by a week, and by three more days for each TiB.
    ScrubOverdue { age: Seconds, remedy: String } => Damage,
        "its scrub is overdue: none has ended for {age}",
        "{remedy}";
    /// The disk was not scrubbed for that long, and no schedule is known.
    NoScrub { age: Seconds, remedy: String } => Warning, "no scrub has read it for {age}", "{remedy}";
    /// A single copy without checksums cannot show damage.
    NoChecksums { disk: String } => Warning,
        "has neither checksums nor a second copy, so damage goes unseen",
        "sealblk disk set {disk} --checksums on";
    /// Blocks were accepted without proof within 30 days, after a power cut or the loss of their checksums.
    BlocksUnproven { disk: String } => Warning,
        "has blocks that were accepted without proof, so damage there would go unseen",
        "check the guest's files at the places that `sealblk disk status {disk}` names";
    /// The last scrub has met data whose checksums are damaged, missing or outdated.
    ScrubIncomplete { disk: String, size: Bytes } => Warning,
        "its last scrub could not check up to {size}, so damage there would go unseen",
        "check the guest's files; when a VM has used the disk, run `sealblk disk scrub {disk}`";
    /// Checksums were deleted, have had no room, or are still being computed.
    ChecksumsMissing { disk: String } => Warning,
        "some of its data has no checksums at present, so damage there would go unseen",
        "sealblk disk status {disk}    # if no checksums are being computed, restart its service";
    /// The disk still reads an image, or a parent with fewer copies.
    Unfilled { disk: String, origin: String } => Warning,
        "is lost with {origin} until it is filled",
        "sealblk disk fill {disk}";
    /// The clone of a cluster still reads a parent with fewer copies, and its node fills it.
    BeingFilled { disk: String, origin: String } => Warning,
        "is lost with {origin} until its node has filled it",
        "sealblk disk status {disk}    # shows how far the fill is";

    // Keys

    /// The disk's wrapped key is missing, damaged, or under another wrapping key.
    KeyNotWrapped { remedy: String } => Certificate, "the saved wrapping key would not bring it back", "{remedy}";
    /// A host for storage only has the only key of a disk with copies.
    KeyNotShared { remedy: String } => Certificate,
        "only this host has its key, as a host for storage only cannot share keys",
        "{remedy}";
    /// The disk's key does not open the volume in its directory, and that of another disk does.
    DirectoryOfOther { dir: String, other: String } => NotServed,
        "its directory {dir} has a volume that only the key of disk {other} opens",
        "ls -ld {dir}    # move each directory back to its own disk";
    /// The disk's key file is missing or wrong.
    KeyFileUnusable { file: String, remedy: String } => Certificate,
        "its key file {file} does not open it, so it cannot start again",
        "{remedy}";
    /// The wrapping key has changed since it was saved, as by joining a site.
    SavedKeyOutdated { saved: KeyId, present: KeyId } => Certificate,
        "is {present}, and the file that was last saved has {saved}",
        "sealblk key save /run/sealblk-{present}.key    # and move that file elsewhere";
    /// The file of the wrapping key is missing.
    WrappingKeyMissing { reason: String, remedy: String } => Certificate, "{reason}", "{remedy}";
    /// That file is damaged, or opens no disk of the site.
    WrappingKeyWrong { reason: String, file: String } => Certificate,
        "{reason}",
        "mv --backup=numbered {file} {file}.wrong    # then run `sealblk status` again";
    /// Two hosts have different wrapping keys.
    WrappingKeysDiffer { node: NodeName } => Certificate,
        "differs from that of {node}",
        "sealblk key load - --replace    # with the saved file, on the host whose key is wrong";
    /// A rotation of the wrapping key has not ended.
    RotationUnfinished => Certificate,
        "its rotation has not ended, so some disks or backups may need the earlier file",
        "sealblk key rotate    # unless that command still runs";
    /// No file is known to have the wrapping key. Release 0.9.0 has not noted its files.
    UnsavedKey { present: KeyId } => Warning,
        "is not known to be saved, and all disks and backups are lost without it",
        "sealblk key save /run/sealblk-{present}.key    # and move that file elsewhere; or `sealblk key load` the file that you have";
    /// The saved file still lies in `/run`.
    UnmovedKey { file: String } => Warning,
        "its saved file is still in this host's memory, which a boot erases",
        "copy {file} away from this host, and then delete it";
    /// A key file outside `/etc/sealblk/keys` is not there.
    KeyFileAway { file: String } => Warning, "cannot start again without {file}", "put that file back";
    /// A key from outside `/etc/sealblk` was wrapped without a request, as release 0.9.0 did.
    KeyWrappedUnasked { file: String, disk: String } => Warning,
        "has its key in {file}, and the wrapping key on this host opens it without that file",
        "sealblk key unwrap {disk}    # or `sealblk key wrap {disk}` to leave it so";
    /// `disk rekey` has left an earlier key on a host that no longer has the disk.
    OldKeyLeft { file: String } => Warning,
        "is an earlier key of a disk that this host no longer has",
        "shred -u {file}    # once `sealblk backup verify TARGET --wrapping-key FILE` passes for each target, or you have a copy";
    /// No wrapping key opens the disk.
    OwnKey { remedy: String } => Warning, "needs its own key file after the loss of its host", "{remedy}";
    /// The seal of a locked host is missing or damaged.
    SealLost => Service,
        "they are locked, and their seal is missing or damaged",
        "read -rp 'Unlock file, a new one, and what seals the key: ' old new sealer && sealblk key unlock --from \"$old\" && sealblk key lock \"$new\" --with \"$sealer\"";
    /// The seal has not opened since the boot.
    KeysShut { reason: String } => Service, "they are locked, so no disk can start: {reason}", "{UNLOCK}";
    /// The seal would not open at the next boot.
    SealFails { reason: String } => Service,
        "they would stay locked at a boot: {reason}",
        "sealblk key unlock    # tries again; `sealblk key lock` seals the key anew";
    /// The service `sealblk-unlock` is not enabled.
    UnlockDisabled => Service, "no service would unlock them at a boot", "systemctl enable --now sealblk-unlock";
    /// A locked host has keys that are plain, or under an earlier unlock file.
    LockUnfinished { reason: &'static str } => Certificate, "{reason}", "sealblk key lock";
    /// The host's keys are not locked.
    PlainKeys => Warning,
        "the keys there are unencrypted, so a thief of their drive can read the disks",
        "see `sealblk key lock --help`, or encrypt that drive with LUKS";
    /// The seal opens, and could not be renewed.
    SealNotRenewed { reason: String } => Warning,
        "their seal does not follow a new key of its server, so keep the old key there: {reason}",
        "systemctl restart sealblk-unlock    # tries again";
    /// A locked host has a plain key that sealblk does not manage.
    StrayKey { file: String, dir: String } => Warning,
        "has an unencrypted key, although this host is locked",
        "copy it elsewhere, or into {dir} if a disk needs it; then `shred -u {file}`";

    // Backups

    /// A check has found backups that are not whole.
    BackupDamaged { backups: String, target: String } => Backup,
        "{backups} cannot be restored",
        "systemctl start sealblk-backup    # makes a whole backup, and may mend the others; if damage stays, `sealblk backup verify {target}` names what to `sealblk backup delete`";
    /// A backup has failed, the newest is over 30 hours old, or the last check over 54.
    BackupFails { reason: String } => Backup, "{reason}", "{BACK_UP}";
    /// No nightly run has reached the disk within 30 hours.
    BackupNeverRan => Backup,
        "no nightly run has backed it up",
        "systemctl enable --now sealblk-backup.timer; systemctl start sealblk-backup";
    /// The wrapped key in the target is missing, damaged or outdated.
    BackupKeyFails { target: String } => Backup, "the saved wrapping key does not open its backups in {target}", "{WRAP}";
    /// The wrapped key of backups without a schedule, as of a removed disk, is missing or damaged.
    BackupKeyLost { target: String, volume: Uuid } => Backup,
        "the wrapped key of its backups in {target} is damaged, so only its own key file restores them",
        "{WRAP}    # with that file in /etc/sealblk/keys; or delete what `sealblk backup list {target} --disk {volume}` shows";
    /// The target keeps something beyond the disk's rules.
    BackupSurplus { reason: String, remedy: String } => Backup, "{reason}", "{remedy}";
    /// A disk without encryption or without copies was attached, and its former target has to be confirmed.
    BackupUnconfirmed { target: String, file: String } => Backup,
        "has had nightly backups to {target} before it was attached, and gets none",
        "sed -i 's/^# {UNCONFIRMED}//' {file}    # if that target is right; or add `backup: off`";
    /// A disk was attached, and no host with the wrapping key has vouched for the commands that freeze its guest.
    FreezeUnconfirmed { file: String } => Warning,
        "has had a command that freezes its guest for backups, which is only proposed here",
        "sed -i 's/^# {UNCONFIRMED}//' {file}    # if root may run those commands; or delete those lines";
    /// A cluster's nightly job has failed, or has not succeeded for 30 hours.
    BackupJobFails { reason: String } => Backup,
        "{reason}",
        "kubectl -n sealblk-system logs -l app.kubernetes.io/component=backup --tail=-1";
    /// The settings of a disk with nightly backups are gone, and its process still runs.
    ScheduleLost => Warning,
        "has lost its settings, so it gets no more backups, and is not served after the next boot",
        "put its file back into /etc/sealblk/disks";
    /// The schedule is new, and its first night has not come.
    FirstBackup => Warning, "waits for its first nightly backup on this host", "systemctl start sealblk-backup";
    /// No run has tried the wrapping key on these backups.
    BackupKeyUntried => Warning, "its earlier backups may lack their keys", "{WRAP}";
    /// The setting `backup-keys` is off, or the host has no wrapping key.
    BackupOwnKey { dir: String } => Warning, "its backups need its own key file", "save {dir}";

    // Hosts and drives

    /// Neither the replica nor the upkeep of a node answers.
    NodeSilent { remedy: String } => Node, "does not answer", "{remedy}";
    /// A host runs, and its replica does not answer.
    ReplicaSilent { node: NodeName } => Node,
        "its host runs, and its replica does not answer",
        "systemctl start sealblk-replica    # on {node}; if it runs, check the network";
    /// One host cannot reach a node that answers this host.
    NodeUnreached { from: NodeName, address: String, host: String } => Node,
        "{from} does not reach it at {address}",
        "getent hosts {host}    # on {from}; check the name, the route and the firewall";
    /// The site has removed this host.
    HostExcluded { invitation: String } => Node,
        "is not among the nodes of its site",
        "{invitation}; or run `sealblk site leave` here";
    /// This host has another address than its node.
    AddressLost { old: String, new: String } => Node,
        "does not have its address {old} any more",
        "sealblk site move {new}    # if that is its new address";
    /// A `sealblk site` command has not ended.
    SetupInterrupted { remedy: String } => Node, "its setup was interrupted", "{remedy}";
    /// A service or a timer that the host needs does not run.
    UnitStopped { unit: &'static str, effect: &'static str } => Service,
        "does not run, so the host {effect}",
        "systemctl start {unit}";
    /// A service that a host of a site needs is not enabled.
    UnitNotAtBoot { unit: &'static str } => Warning, "does not start at the next boot", "systemctl enable {unit}";
    /// Upkeep has ended no round for two minutes.
    UpkeepStalls => Service,
        "has not looked at the nodes lately, so the host repairs no copy",
        "systemctl restart sealblk-upkeep";
    /// The service `sealblk-site` runs, and has begun no round for five minutes.
    TendingStalls => Service, "hangs, so the host looks after neither etcd nor its certificate", "systemctl restart sealblk-site";
    /// The replica lacks its drive, or has refused a writer's release.
    ReplicaFails { reason: String, root: String } => Service, "{reason}", "sealblk replica status {root}";
    /// A drive is missing, fails or hangs.
    DriveFails { reason: String, remedy: String } => Node, "{reason}", "{remedy}";
    /// A drive has repeated checksum errors.
    DriveRots { drain: String } => Node, "keeps rotting", "{drain}    # then replace the drive";
    /// A drive has less than 15 % free.
    SpaceLow { free: Bytes } => Space,
        "has only {free} free",
        "fstrim --all    # in the guests; or delete snapshots, or add a drive or a node";
    /// A mount below `_drives` has a name that no drive can have.
    MountUnused { dir: String } => Space,
        "is not used: a node has up to 128 drives, each at _drives/CLASS/NAME, with names of letters, digits, '-', '_' and '.'",
        "umount {dir}    # then mount it at such a place";
    /// Unencrypted data can get below the mount point of a disk.
    MountPointExposed { entry: String, dir: String } => Space,
        "{entry} is on the host's own drive, and takes unencrypted data while the disk is not mounted",
        "umount {dir}; chattr -i {dir}    # then empty it, run chattr +i, and mount it again";
    /// A node's root takes copies beside other drives.
    RootIsDrive => Warning,
        "has the links to all drives, so all copies of the node fail with it",
        "mount it below `_drives` instead";
    /// A node has drives, and keeps copies in its root, which usually lies on the system's drive.
    CopiesInRoot { copies: String, remedy: String } => Warning, "keeps {copies}, although its node is meant to use other drives", "{remedy}";
    /// A drive keeps former copies.
    FormerCopies { remedy: String } => Warning, "keeps former copies", "{remedy}";
    /// A drive is being drained, or is drained or removed.
    DriveLeaves { state: String, remedy: String } => Warning, "{state}", "{remedy}";

    // etcd and certificates

    /// etcd has no majority.
    EtcdDown { reason: &'static str, remedy: &'static str } => Etcd, "{reason}", "{remedy}";
    /// A member is silent or cut off, or has an alarm.
    EtcdMemberFails { reason: String, remedy: String } => Etcd, "{reason}", "{remedy}";
    /// Two voters answer, and have no connection to each other.
    EtcdMembersApart { one: String, other: String } => Etcd,
        "{one} and {other} do not reach each other, so the loss of another member can stop the site",
        "journalctl --lines 20 -u etcd    # on {one}; check the route and the firewall for etcd's peers, and then restart etcd there";
    /// Members of etcd have different data.
    EtcdDiffers { reason: &'static str } => Etcd,
        "{reason}",
        "journalctl -u sealblk-site -u etcd    # a member that a majority contradicts is replaced";
    /// etcd would not survive the loss of one host or zone, although the site has three.
    EtcdFragile { reason: String } => Etcd, "{reason}", "journalctl -u sealblk-site    # on the nodes without a vote";
    /// The site has fewer than three hosts, so its etcd survives no loss.
    FewHosts => Warning,
        "stops with the loss of one host, as the site has fewer than three",
        "{ADD_HOSTS}";
    /// A certificate cannot be used, or ends within 30 days; a short-lived one within 7.
    CertificateFails { reason: String, remedy: String } => Certificate, "{reason}", "{remedy}";
    /// No host has the CA's key.
    AuthorityLost => Certificate,
        "no host has its key, so no certificate can be renewed, and no host invited",
        "sealblk site replace-ca    # on a host with the wrapping key, which `sealblk key load` gives it";
    /// A host's key of the CA is damaged, or of another CA.
    AuthorityUnusable { node: NodeName } => Certificate,
        "its key on {node} is damaged or foreign, so that host cannot renew its certificate",
        "sealblk site replace-ca    # on {node}";
    /// A replacement of the CA has not ended.
    AuthorityChanges => Certificate,
        "its replacement has not ended, so some hosts still trust the earlier one",
        "sealblk site replace-ca    # on a host with the keys; names the hosts that it waits for. After a theft, repeat `site shut-out`";

    // Clusters

    /// No pod `sealblk-csi` has its Lease, or has renewed it within 30 seconds.
    NoController => Service,
        "no controller leads, so no PVC is made or repaired, and no pod leaves a lost node",
        "kubectl -n sealblk-system describe pods -l app.kubernetes.io/component=csi    # if they run, check the clocks";
    /// No pod `sealblk-controller` is available.
    NoOperator => Service,
        "no pod is available, so no new PVC gets a key, and no certificate is signed",
        "kubectl -n sealblk-system describe deployment,pods -l app.kubernetes.io/component=controller    # if nothing is found, install sealblk again";
    /// The pod `sealblk-csi` that leads has ended no round of upkeep for two minutes.
    ControllerStalls => Service,
        "has not looked at the nodes lately, so no copy is repaired",
        "kubectl -n sealblk-system logs -l app.kubernetes.io/component=csi -c csi";
    /// The pod `sealblk-csi` that leads has failed for 30 seconds to write the status of some `Volume`.
    ConditionsStale => Service,
        "cannot update the status of volumes, so their conditions may be outdated",
        "kubectl -n sealblk-system logs -l app.kubernetes.io/component=csi -c csi    # if its rights are narrowed, apply the manifests again";
    /// A bound PVC of the driver has lost its `Volume`.
    VolumeGone => NotServed, "its PVC is bound, and its Volume is gone, so no pod can mount it",
        "sealblk site recover    # without copies, see `sealblk backup restore-pvcs`; or delete the PVC, if its data is not needed";
    /// The objects of a volume are older than its copies, which know another PVC.
    PvcMoved { pvc: String } => NotServed, "has had the PVC {pvc} since, as after a restore of etcd, and has that PVC's data",
        "sealblk site recover";
    /// The driver of a node that is ready has sent no heartbeat for a minute.
    DriverStopped { node: String } => Service,
        "its driver has stopped sending heartbeats, and without it no disk starts or is repaired there",
        "systemctl restart sealblk-csi    # on {node}; if it runs, check its log, its release and the clock";
    /// A node has staged the volume, and its process is missing, hangs, or keeps its guest waiting.
    DiskFails { node: String, reason: String } => NotServed,
        "fails on {node}: {reason}",
        "journalctl --lines 20 -u sealblk-csi    # on {node}; the pod may need a new start";
    /// A node serves a volume, and Kubernetes has lost that node.
    WriterNotReady { node: NodeName } => NotServed, "its writer {node} is not ready", "kubectl describe node {node}";
    /// A machine serves a volume, and its Node was deleted.
    WriterWithoutNode { node: NodeName } => NotServed,
        "its writer {node} is no Node of the cluster any more",
        "systemctl restart kubelet    # on {node}, to register it again; or switch that machine off";
    /// The PersistentVolume of a PVC was deleted by force.
    PvcLost { handle: String, own: String } => NotServed,
        "its PVC has lost its PersistentVolume, so no pod can mount it",
        "kubectl get pvc -A | grep Lost    # restore that PersistentVolume, with the volumeHandle {handle} and the nodeStageSecretRef {own}";
    /// A `Volume` that was in use has lost its status, or its list of copies cannot be read.
    VolumeViewLost { reason: String } => Copies, "{reason}",
        "sealblk site recover    # without any copy, restore the PVC";
    /// A deleted PVC was applied again, while its volume stayed for snapshots or clones.
    PvcOnDeletedVolume { remedy: String } => NotServed,
        "its PVC is bound to a deleted volume, which stays only for snapshots or clones",
        "{remedy}";
    /// The PersistentVolume of an encrypted volume has no `nodeStageSecretRef`.
    PodSecretMissing { own: String } => NotServed,
        "its PersistentVolume names no Secret, so no pod can mount it",
        "set the PersistentVolume to Retain, and make it anew with the nodeStageSecretRef {own}";
    /// The PersistentVolume names another Secret than that of its `Volume`.
    PodSecretUntried { secret: String, own: String } => Warning,
        "its pods get the key in the Secret {secret}, which is not the one that was tried",
        "if pods cannot mount it, set the PersistentVolume to Retain, and make it anew with the nodeStageSecretRef {own}";
    /// Two PersistentVolumes have the handle of one volume, and each has a bound PVC.
    PvcTwice { pvc: String } => Warning,
        "the PVC {pvc} has the same volume, so only one of them can be used at a time, and the older backups have only one of the names",
        "delete one of the PVCs; the volume stays for the other";
    /// Two `Volume`s have a list of the same copies, as after a restore under another name.
    VolumeTwice { one: String, other: String } => NotServed,
        "the Volumes {one} and {other} both name its copies, so deleting either may delete its data",
        "read -rp 'NAMESPACE and NAME of the Volume that no PersistentVolume has as its volumeHandle: ' namespace name && kubectl -n $namespace patch volumes.sealblk.io $name --subresource=status --type=merge -p '{{\"status\":{{\"view\":null}}}}'    # then remove its finalizers, and delete it";
    /// The Secret with the key of a `Volume` is missing.
    SecretLost { remedy: String } => Certificate, "the Secret with its key is gone, so it cannot start again", "{remedy}";
    /// That Secret has another key, or is damaged.
    SecretWrong { describe: String } => Certificate,
        "the key in its Secret is damaged or does not fit, so it cannot start again",
        "{describe}    # names the Secret: restore that, or copy the data out while its pod still runs";
    /// The nightly job covers a PVC, and has not backed it up for 30 hours, or for 54 while the next job runs.
    PvcBackupOld => Backup,
        "no job has backed it up in time",
        "kubectl -n sealblk-system create job backup-$(date +%s) --from=cronjob/sealblk-backup";
    /// The job's target has lost all backups of a PVC, or a check has found damage.
    PvcBackupLost => Backup,
        "its backups are gone, or some are damaged",
        "kubectl -n sealblk-system create job backup-$(date +%s) --from=cronjob/sealblk-backup    # if damage stays, `sealblk backup verify` names what to `backup delete`";
    /// A node's driver has release 0.9.0, lacks the kubelet's credentials, or has never run.
    NoHeartbeat => Warning,
        "its driver has never sent a heartbeat, so it is not known to run",
        "finish the upgrade, or see `journalctl -u sealblk-csi` on that node";
    /// Kubernetes has asked the driver for the volume of a PVC, and has not got it yet.
    PvcPending { namespace: String, name: String } => Warning,
        "its PVC waits for a volume",
        "kubectl -n {namespace} describe pvc {name}    # its events say why";
    /// A `Volume` without a bound PVC has no list of copies. It is being made, or was restored without its status.
    NoCopiesYet => Warning,
        "has no list of copies",
        "wait if it is being made; if it has had copies, run `sealblk site recover`";
    /// A volume has had backups, and the CronJob is gone.
    BackupJobGone => Warning, "has had backups, and no nightly job makes more", "apply deploy/backup";
    /// A retained volume has lost its PVC and its Secrets.
    Shredded { handle: String } => Warning,
        "the retained volume {handle} has neither a PVC nor a key, as after shredding",
        "give the PersistentVolume with the volumeHandle {handle} the reclaim policy Delete, or restore its Secret";
    /// A key is in a Secret that sealblk does not try, or the key of a `Volume` is in a file.
    KeyOutOfReach { reason: &'static str } => Warning,
        "its key cannot be tried, as {reason}",
        "keep a copy of that key; sealblk-csi tries the Secrets that Volumes name in `spec.key`, if it may read them";
    /// The nightly job covers a PVC, and has not reached it yet.
    FirstPvcBackup => Warning,
        "waits for its first nightly backup",
        "kubectl -n sealblk-system create job backup-$(date +%s) --from=cronjob/sealblk-backup";
    /// A PVC has had backups, and its namespace lacks the label for them.
    BackupsEnded { namespace: String } => Backup, "has had backups, and the nightly job leaves its namespace out",
        "kubectl label --overwrite namespace {namespace} sealblk.io/backup=true    # or =false, if that is meant";
    /// No file is known to have the cluster's wrapping key, or the cluster has none.
    ClusterKeyUnsaved => Warning, "is not saved, so the drives alone bring no PVC back after the loss of etcd",
        "{SAVE_IN_CLUSTER}    # and keep that file elsewhere; if you have the file of a lost cluster, run `sealblk key load -` instead";
    /// The Secret `sealblk-wrapping-key` is gone, or has another key than the saved file.
    ClusterKeyLost { saved: KeyId } => Certificate, "is not the one that was saved, so that file opens no new PVC",
        "sealblk key load - --replace    # with the file that has the wrapping key {saved}";
    /// The copies have a wrapped key of which the cluster knows nothing, as after a restore of etcd.
    OtherWrappingKey { needed: KeyId } => Certificate, "its copies have its key under a wrapping key that the cluster lacks",
        "sealblk key load -    # with the file that has the wrapping key {needed}; if that is lost, see `sealblk key rotate`";
    /// Some copies have the wrapped key, and one does not. Upkeep stores it within seconds.
    KeyNotOnCopy { node: NodeName } => Warning, "its copy on {node} lacks its wrapped key",
        "if this stays, upgrade that node's replica, or read the log of sealblk-csi";
    /// A user has brought the key of a PVC, or release 0.3 has made its volume.
    PvcOwnKey { remedy: String } => Warning, "needs its own Secret after the loss of the cluster", "{remedy}";
    /// A retained volume has lost its PVC and its Secrets, and drives may still have its wrapped key.
    KeyOnDrives { nodes: String, remedy: String } => Warning, "has no Secret, and the saved file may still open it on {nodes}",
        "{remedy}";
    /// The namespace has another key than the one that was saved, or none.
    NamespaceKeyChanged => Backup, "its newest backup is not under the namespace key that was saved",
        "{SAVE_IN_CLUSTER}    # or see the log of the backup job";
    /// No wrapping key opens the backups of a PVC, and `backup verify --namespace-key file:PATH` has not opened them either.
    PvcBackupKeyUnproven => Warning, "no saved key was seen to open its backups",
        "{SAVE_IN_CLUSTER}    # a key that a user has brought also needs the annotation sealblk.io/wrap-key=true on its Volume. Or prove the \
         namespace's key with `sealblk backup verify TARGET --disk NAMESPACE/PVC --namespace-key file:PATH`, and await the next job";
    /// The backups of a PVC are older than the wrapping key, and open with the key of its namespace.
    PvcBackupKeyMissing => Warning, "the saved wrapping key was not yet seen to open its backups",
        "kubectl -n sealblk-system create job backup-$(date +%s) --from=cronjob/sealblk-backup";
    /// The backups of a PVC last had its key under an earlier wrapping key, or under a namespace key that was never saved.
    PvcBackupKeyOutdated => Backup, "its backups were last seen with another key than the saved wrapping key",
        "kubectl -n sealblk-system create job backup-$(date +%s) --from=cronjob/sealblk-backup";
    /// The Secret with the CA of the nodes' certificates is gone.
    AuthoritySecretLost { secret: String } => Certificate, "its Secret {secret} is gone, so no certificate can be made or renewed",
        "restore that Secret, or replace the CA as docs/kubernetes/certificates.md says";
    /// The API server reports that its KMS provider is unhealthy.
    KmsFails => Certificate, "its KMS provider fails, so no disk can start once the API server has restarted",
        "kubectl get --raw /healthz/kms-providers    # and check the KMS and its plugin";
}

impl Problem {
    pub fn unseen(reason: impl Display, remedy: impl Display) -> Problem {
        Problem::Unseen { reason: reason.to_string(), remedy: remedy.to_string() }
    }
}
