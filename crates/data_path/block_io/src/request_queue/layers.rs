//! Requests to one layer of a layered disk. Each request goes to the engine unchanged, as one operation.

use super::{EngineCall, Kind, RequestQueue, Target};
use crate::extent::Extent;
use crate::segments::Segment;
use crate::{Engine, Errno, LayerAccess, Operation};

impl<D: Target, T> RequestQueue<D, T> {
    /// Reads, writes or removes a range of one layer. The range must be shorter than 4 GiB. With `durable`, completes
    /// when the change would survive a power loss.
    ///
    /// # Safety
    ///
    /// As for [`read`](Self::read). `memory` is as long as the range, and there is none unless bytes are moved.
    pub unsafe fn use_layer(
        &mut self,
        token: T,
        layer: u64,
        access: LayerAccess,
        Extent { offset, len }: Extent,
        memory: Option<Segment>,
        durable: bool,
    ) {
        let key = self.insert(token, Kind::Layer, offset, &[], durable);
        match u32::try_from(len) {
            Ok(_) if access != LayerAccess::Read && self.target.disk().has_lost_writes() => {}
            Ok(len) => {
                let operation = Operation::Layer { layer, offset, len, access };
                self.submit(key, operation, memory.as_slice(), EngineCall::Layer);
            }
            Err(_) => self.requests[key].error = Some(Errno(libc::EINVAL)),
        }
        self.finish_if_done(key);
    }

    /// Replaces the engine. No request may be in flight.
    pub fn replace_engine(&mut self, engine: Box<dyn Engine>) {
        assert!(self.requests.is_empty(), "the engine has requests in flight");
        assert_eq!(engine.decrypts_reads(), self.engine.decrypts_reads());
        self.engine = engine;
    }
}
