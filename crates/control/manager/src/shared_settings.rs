//! Keeps the settings of a replicated disk beside its view, so that they follow the disk to a host that attaches it.
//!
//! The settings file stays what the service reads, and the file that was edited last gives the record. Some settings name
//! commands that root runs, and every node can write to the store. So the record is wrapped under the volume's key. The record of
//! a volume without encryption gives no settings for backups, and only proposes their target to a person. Commands are
//! only proposed, too, unless a host with the wrapping key has vouched for them: one disk's key must not give root on other hosts.
//!
//! An earlier record could have fewer backups kept. So a site that signs goes by the record in the volume's [deed](crate::deeds).

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::{SystemTime, UNIX_EPOCH};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};
use uuid::Uuid;

use crate::deeds::Registry;
use crate::installed::DiskFile;
use crate::operations::backup::ScheduledTarget;
use crate::settings::Settings;
use crate::settings_edit::Change;
use crate::{Handle, ManagerError, VolumeOptions, defaults, settings_command, wrapped_keys};
use crypto::derive::{WriterKey, writer_public_key};
use crypto::wrap::Wrapping;
use crypto::xts::XtsKey;
use keys::ring::KeyId;
use view_store::site::{RecordKind, SiteStore};

/// The settings of a disk that do not depend on its host.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SharedSettings {
    /// Those of the disk's file.
    own: BTreeMap<String, String>,
    /// The settings for backups in the defaults of its host.
    inherited: BTreeMap<String, String>,
}

/// The record of a volume, as JSON.
#[derive(Serialize, Deserialize)]
struct Record {
    /// When the file was changed, in milliseconds since 1970.
    changed_ms: u64,
    /// The settings as JSON, wrapped if the volume has a key, in Base64.
    settings: String,
    /// The [voucher](SharedSettings::voucher) for the commands.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    voucher: Option<String>,
}

/// A record that is opened.
#[derive(Clone, Default, PartialEq)]
struct Stored {
    changed_ms: u64,
    settings: SharedSettings,
    voucher: Option<String>,
}

/// Stores the settings of a host's disks when they change.
#[derive(Default)]
pub struct Sharer {
    /// The settings of each volume when they were last compared with its record.
    compared: HashMap<Uuid, Compared>,
}

/// The settings in a host's files, and that host's voucher for them.
#[derive(PartialEq)]
struct Compared {
    settings: SharedSettings,
    voucher: Option<String>,
}

impl Sharer {
    /// Brings the record of a disk up to date, unless another host has a later file. `is_home` is true if this host is the one
    /// that serves the disk.
    pub fn share(&mut self, options: &VolumeOptions, disk: &DiskFile, is_home: bool) -> Result<(), ManagerError> {
        let Some(volume) = disk.replicated_id().filter(|_| !disk.has_view) else { return Ok(()) };
        let inherited = if is_home { defaults_of(options)? } else { Settings::new() };
        let mut settings = SharedSettings { own: shared_among(&disk.settings), inherited: shared_among(&inherited) };
        let ring = if settings.has_commands() { wrapped_keys::ring_of(options).ok().flatten() } else { None };
        let seen = Compared {
            voucher: ring.and_then(|ring| settings.voucher(volume, &ring.present)),
            settings: settings.clone(),
        };
        let earlier = self.compared.get(&volume);
        if earlier == Some(&seen) {
            return Ok(());
        }
        let is_edited = earlier.is_some_and(|earlier| earlier.settings.own != settings.own);
        let Some(mut site) = options.view_place()?.site(&options.etcd) else { return Ok(()) };
        let handle = Handle::of_disk_by_id(disk.clone(), options.clone())?;
        let key = handle.key()?;
        let modified = disk.file.metadata().and_then(|file| file.modified()).unwrap_or_else(|_| SystemTime::now());
        let changed_ms = modified.duration_since(UNIX_EPOCH).map_or(0, |time| time.as_millis() as u64);
        let stored = read(&mut *site, options, volume, key)?;
        if let Some(stored) = &stored {
            if !is_edited && changed_ms <= stored.changed_ms {
                settings.own.clone_from(&stored.settings.own);
                settings.complete_commands(&seen.settings);
            }
            if !is_home {
                settings.inherited.clone_from(&stored.settings.inherited);
            }
        }
        let stored = stored.unwrap_or_default();
        // This host vouches only for what its own files have.
        let own_voucher = seen.voucher.clone().filter(|_| settings.commands() == seen.settings.commands());
        let voucher = own_voucher.or_else(|| stored.voucher.clone());
        if stored.settings != settings || stored.voucher != voucher {
            write(
                &mut *site,
                options,
                volume,
                key,
                &Stored { changed_ms: changed_ms.max(stored.changed_ms), settings, voucher },
            )?;
        }
        self.compared.insert(volume, seen);
        Ok(())
    }
}

/// Whether the site has settings of a volume.
pub fn has_record(options: &VolumeOptions, volume: Uuid) -> Result<bool, ManagerError> {
    let Some(mut site) = options.view_place()?.site(&options.etcd) else { return Ok(false) };
    Ok(site.get(RecordKind::Settings, &volume.to_string())?.is_some())
}

/// The changes that give a new settings file the shared settings of its volume. A host with a default for backups keeps it. The
/// `stolen` wrapping keys vouch for nothing.
pub fn changes_for(
    options: &VolumeOptions,
    volume: Uuid,
    key: Option<&XtsKey>,
    stolen: &BTreeSet<KeyId>,
) -> Result<Vec<Change>, ManagerError> {
    let Some(mut site) = options.view_place()?.site(&options.etcd) else { return Ok(Vec::new()) };
    let Some(stored) = read(&mut *site, options, volume, key)? else { return Ok(Vec::new()) };
    let is_vouched_for = stored.vouching_key(volume, options).is_some_and(|key| !stolen.contains(&key));
    let SharedSettings { own, mut inherited } = stored.settings;
    if defaults_of(options)?.contains_key("backup") {
        inherited.clear();
    }
    inherited.extend(own);
    let proposal = inherited.get("backup").filter(|_| key.is_none()).and_then(|target| propose_target(target));
    inherited.retain(|name, _| NAMES.contains(&name.as_str()) && (key.is_some() || !name.starts_with("backup")));
    let change = |(name, value): (&String, &String)| {
        if is_vouched_for || !COMMANDS.contains(&name.as_str()) {
            return Some(Change::set(name, value));
        }
        // A second line would be no comment.
        (!value.contains(char::is_control)).then(|| Change::propose(name, value, UNCONFIRMED))
    };
    Ok(inherited.iter().filter_map(change).chain(proposal).collect())
}

/// Gives the volume that replaces `old` the record of `old`, if there is one.
pub(crate) fn pass_on(old: &Handle, new: &Handle) -> Result<(), ManagerError> {
    let options = old.options()?;
    let Some(mut site) = options.view_place()?.site(&options.etcd) else { return Ok(()) };
    let Some(mut stored) = read(&mut *site, options, old.id()?, old.key()?)? else { return Ok(()) };
    // An earlier key may be a stolen one.
    let vouching_key = stored.vouching_key(old.id()?, options);
    let ring = wrapped_keys::ring_of(options).ok().flatten().filter(|ring| Some(ring.id()) == vouching_key);
    let volume = new.id()?;
    stored.voucher = ring.and_then(|ring| stored.settings.voucher(volume, &ring.present));
    write(&mut *site, options, volume, new.key()?, &stored)
}

/// The changes that turn the commands in a disk's file into proposals.
pub fn doubt_commands(disk: &DiskFile) -> Vec<Change> {
    let present = COMMANDS.iter().filter(|name| disk.settings.contains_key(**name));
    present.map(|name| Change::hide(name, UNCONFIRMED)).collect()
}

/// Whether a disk's file only proposes the command that freezes its guest.
pub fn has_proposed_command(disk: &DiskFile) -> bool {
    let prefix = format!("# {UNCONFIRMED}backup-freeze: ");
    let text = std::fs::read_to_string(&disk.file).unwrap_or_default();
    !disk.settings.contains_key("backup-freeze") && text.lines().any(|line| line.starts_with(&prefix))
}

/// The target of backups that a disk's file only proposes.
pub fn proposed_target(disk: &DiskFile) -> Option<String> {
    let text = std::fs::read_to_string(&disk.file).ok()?;
    let prefix = format!("# {UNCONFIRMED}backup: ");
    text.lines().find_map(|line| line.strip_prefix(&prefix)).map(str::to_owned)
}

/// The change that proposes a target of backups which no key vouches for. `None` if the text names no target.
pub fn propose_target(text: &str) -> Option<Change> {
    let is_target = !text.contains(char::is_control) && matches!(text.parse(), Ok(ScheduledTarget(Some(_))));
    is_target.then(|| Change::propose("backup", text, UNCONFIRMED))
}

/// Reads the record of a volume. `None` also for a record that the key does not open.
fn read(
    site: &mut dyn SiteStore,
    options: &VolumeOptions,
    volume: Uuid,
    key: Option<&XtsKey>,
) -> Result<Option<Stored>, ManagerError> {
    let content = match signed_record(options, volume, key)? {
        Some(signed) => Some(signed.into_bytes()),
        None => site.get(RecordKind::Settings, &volume.to_string())?,
    };
    let Some(content) = content else { return Ok(None) };
    let open = |record: Record| {
        let mut bytes = STANDARD.decode(record.settings).ok()?;
        if let Some(key) = key {
            bytes = Wrapping { key, volume, context: CONTEXT }.unwrap(&bytes)?.to_vec();
        }
        Some(Stored {
            changed_ms: record.changed_ms,
            settings: serde_json::from_slice(&bytes).ok()?,
            voucher: record.voucher,
        })
    };
    let opened = serde_json::from_slice(&content).ok().and_then(open);
    if opened.is_none() {
        log::warn!("the stored settings of volume {volume} are damaged or forged, and are not used");
    }
    Ok(opened)
}

fn signed_record(options: &VolumeOptions, volume: Uuid, key: Option<&XtsKey>) -> Result<Option<String>, ManagerError> {
    let (Some(key), Some(mut registry)) = (key, Registry::of_host(options)?) else { return Ok(None) };
    let statement = registry.statement(volume, Some(writer_public_key(key, volume)))?;
    Ok(statement.and_then(|statement| statement.settings))
}

fn write(
    site: &mut dyn SiteStore,
    options: &VolumeOptions,
    volume: Uuid,
    key: Option<&XtsKey>,
    stored: &Stored,
) -> Result<(), ManagerError> {
    let settings = STANDARD.encode(stored.settings.seal(volume, key));
    let record = Record { changed_ms: stored.changed_ms, settings, voucher: stored.voucher.clone() };
    let content = serde_json::to_string(&record).expect("a record of strings");
    if let (Some(key), Some(mut registry)) = (key, Registry::of_host(options)?) {
        let view = options.views(options.view_place()?, volume)().read()?;
        registry.sign_settings(&view, &WriterKey::derive(key, volume)?, &content)?;
    }
    Ok(site.put(RecordKind::Settings, &volume.to_string(), content.as_bytes())?)
}

impl Stored {
    /// The wrapping key of this host that has vouched for the commands.
    fn vouching_key(&self, volume: Uuid, options: &VolumeOptions) -> Option<KeyId> {
        let ring = wrapped_keys::ring_of(options).ok()??;
        let has_vouched = |key: &&XtsKey| self.voucher.is_some() && self.settings.voucher(volume, key) == self.voucher;
        ring.keys().find(has_vouched).map(KeyId::of)
    }
}

impl SharedSettings {
    /// The values of the [`COMMANDS`], in the file and in the defaults.
    fn commands(&self) -> Vec<Option<&String>> {
        COMMANDS.iter().flat_map(|name| [self.own.get(*name), self.inherited.get(*name)]).collect()
    }

    fn has_commands(&self) -> bool {
        self.commands().iter().any(Option::is_some)
    }

    /// The digest of the commands, wrapped under a wrapping key, in Base64. `None` without commands.
    fn voucher(&self, volume: Uuid, wrapping_key: &XtsKey) -> Option<String> {
        let digest = Sha256::digest(serde_json::to_vec(&self.commands()).expect("a list of strings"));
        let wrapping = Wrapping { key: wrapping_key, volume, context: VOUCHER_CONTEXT };
        self.has_commands().then(|| STANDARD.encode(wrapping.wrap(&digest)))
    }

    /// Replaces the commands that an earlier release has cut at a `#` by those of the file.
    fn complete_commands(&mut self, of_file: &SharedSettings) {
        for (name, value) in &mut self.own {
            if let Some(whole) = of_file.own.get(name)
                && settings_command::is_cut(name, value, whole)
            {
                value.clone_from(whole);
            }
        }
    }

    fn seal(&self, volume: Uuid, key: Option<&XtsKey>) -> Vec<u8> {
        let mut json = serde_json::to_vec(self).expect("a record of strings");
        let Some(key) = key else { return json };
        json.resize(json.len().next_multiple_of(WRAPPED_BLOCK_BYTES), b' ');
        Wrapping { key, volume, context: CONTEXT }.wrap(&json)
    }
}

fn defaults_of(options: &VolumeOptions) -> Result<Settings, ManagerError> {
    options.defaults.as_deref().map_or_else(|| Ok(Settings::new()), defaults::read)
}

fn shared_among(settings: &Settings) -> BTreeMap<String, String> {
    let shared = settings.iter().filter(|(name, _)| NAMES.contains(&name.as_str()));
    shared.map(|(name, setting)| (name.clone(), setting.value.clone())).collect()
}

/// The settings that follow a disk.
pub const NAMES: &[&str] = &[
    "serial",
    "read-only",
    "backup",
    "backup-keep",
    "backup-verify",
    "backup-group",
    "backup-freeze",
    "backup-thaw",
    "iops",
    "iops-burst",
    "bandwidth",
    "bandwidth-burst",
    "burst-time",
    "scrub-every",
    "scrub-rate",
    "scrub-repair",
    "on-full",
    "below-min",
    "peer-timeout",
    "stop-timeout",
    "discard-granularity",
    "queues",
    "fill-after",
    "resync-rate-min",
    "resync-rate-max",
];
/// The beginning of the comment with a proposed setting.
pub const UNCONFIRMED: &str = "unconfirmed: ";
/// The settings that root runs.
const COMMANDS: [&str; 2] = ["backup-freeze", "backup-thaw"];
const CONTEXT: &[u8] = b"settings";
const VOUCHER_CONTEXT: &[u8] = b"commands";
const WRAPPED_BLOCK_BYTES: usize = 8;
