//! The whole way from a claim to a guest or a database, on nodes with real kubelets that run the pods of the chart from our own image.
//!
//! | module | contents |
//! | --- | --- |
//! | `host` | a network in which there can be nodes |
//! | `node` | a node: systemd, containerd and a kubelet |
//! | `registrar` | what that container of other people does in the pod of a node |
//! | `fixture` | a cluster of such nodes |
//! | `database` | PostgreSQL in that cluster, and its clients |
//! | `backups` | the CronJob and the pod of `deploy/backup` |
//! | `outages` | the faults from which databases come back by themselves |
//! | `power` | reboots, shutdowns and blackouts of three nodes without a spare |
//! | `drives` | drives that come and go under the pods |
//! | `monitoring` | a Prometheus with what the chart gives its operator |
//! | `upgrade` | the upgrade of such a cluster by Helm |
//! | `steps` | prints the time of each step |
//!
//! Needs root.

mod applications;
mod backups;
mod database;
mod drives;
mod fixture;
mod host;
mod monitoring;
mod node;
mod outages;
mod power;
mod registrar;
mod scenarios;
mod steps;
mod upgrade;
