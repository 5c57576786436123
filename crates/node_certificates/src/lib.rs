//! Certificates for the nodes of a Kubernetes cluster, without copying a file by hand.
//!
//! A pod on each node makes a private key there and posts a `CertificateSigningRequest` for the signer [`SIGNER`]. The
//! controller answers it. A node is known by its pod's token: the API server writes the name of the pod's node into
//! each request (from Kubernetes 1.30 on), so a node that was taken over gets no certificate but its own.
//!
//! | module | contents |
//! | --- | --- |
//! | [`requester`] | on the node: asks for the certificate, and renews it |
//! | [`signer`] | in the controller: signs requests, or denies them |
//! | [`policy`] | who gets a certificate for which name |
//! | [`authority`] | the authority that signs, and what nodes need to know about it |

pub mod authority;
pub mod policy;
pub mod requester;
pub mod signer;

/// The signer that requests name. It is also the organization in the certificates that it signs.
pub const SIGNER: &str = "sealblk.io/node";
