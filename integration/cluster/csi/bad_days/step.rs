//! What can happen to a cluster.

/// The number of a PVC. Even numbers share one namespace, and odd ones another.
pub type Pvc = usize;

/// One event of a story.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Step {
    Create(Pvc, Form, Policy),
    /// Makes the second PVC from the first.
    Clone(Pvc, Pvc),
    /// Starts a guest, which runs through the later steps.
    Boot(Pvc),
    Write(Pvc),
    /// Takes a snapshot, or deletes the one that the PVC has.
    ToggleSnapshot(Pvc),
    Delete(Pvc),
    /// Gives a retained volume to a new PVC of the same name.
    Reuse(Pvc),
    /// Retains the volume of the first PVC, and gives it to the second.
    Move(Pvc, Pvc),
    Shred(Pvc),
    /// Restores the PVC and its PersistentVolume under other names in another namespace, and deletes them again.
    Drill(Pvc),
    RotateNamespaceKey(Pvc),
    /// Enlarges the PVC to a size that needs larger regions.
    Grow(Pvc),
    /// Makes the second PVC from the first, which has one copy meanwhile.
    CloneAcrossClasses(Pvc, Pvc),
    /// Restores a snapshot of the first PVC as the second, while this node is cordoned.
    RestoreUnderCordon(Pvc, Pvc, usize),

    SaveKey,
    RotateKey,
    BackUp,
    SaveEtcd,
    /// Saves etcd while a new PVC is pending, and provisions that PVC afterwards.
    SaveEtcdWithPending(Pvc),

    RestartReplica(usize),
    /// Cordons a node, and restarts its replica once a drain could pass.
    Drain(usize),
    /// All nodes lose their power, and this one stays away.
    Blackout(usize),
    /// The node that has stayed away is back.
    Return(usize),
    /// Deletes an object although its finalizers would keep it.
    Lose(Pvc, Object),
    /// A backup tool replaces the PVC's `Volume` and Secrets by objects without a status and without owners.
    RestoreObjects(Pvc),
    RestoreEtcd,
    /// A new cluster gets the old drives.
    NewCluster,
    /// Only the backups are left.
    NewDrives,
}

impl Step {
    pub fn is_fault(self) -> bool {
        use Step::*;
        matches!(
            self,
            RestartReplica(_)
                | Drain(_)
                | Blackout(_)
                | Lose(..)
                | RestoreObjects(_)
                | RestoreEtcd
                | NewCluster
                | NewDrives
        )
    }
}

/// The form of a key in its PVC's Secret.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Form {
    Clear,
    Wrapped,
}

/// The reclaim policy of a PersistentVolume.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Policy {
    Delete,
    Retain,
}

/// What can be lost.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Object {
    SecretOfPvc,
    SecretOfVolume,
    BothSecrets,
    NamespaceKey,
    Volume,
    PersistentVolume,
    WrappingKey,
    /// All ConfigMaps and Leases of `sealblk-system`.
    Bookkeeping,
}

impl Object {
    pub const ALL: [Object; 8] = [
        Object::SecretOfPvc,
        Object::SecretOfVolume,
        Object::BothSecrets,
        Object::NamespaceKey,
        Object::Volume,
        Object::PersistentVolume,
        Object::WrappingKey,
        Object::Bookkeeping,
    ];
}

pub fn namespace_of(pvc: Pvc) -> &'static str {
    ["even", "odd"][pvc % 2]
}

pub fn name_of(pvc: Pvc) -> String {
    format!("disk-{pvc}")
}
