//! Memory for secrets: never swapped out, left out of core dumps, and wiped when dropped.
//!
//! Every [`Locked`] has its own anonymous mapping, with an inaccessible page on either side: a read that runs off a
//! neighbouring buffer faults and leaks nothing. There are few secrets (keys and their schedules), so they can have a
//! page each.
//!
//! A secret that is written through [`DerefMut`] exists only in those pages until it is dropped. Moving a secret *into*
//! [`Locked::new`] would leave a copy on the stack. So lock a blank value, and fill it in place.

use std::fmt;
use std::io;
use std::ops::{Deref, DerefMut};
use std::ptr::{self, NonNull};

use rustix::mm::{Advice, MapFlags, MprotectFlags, ProtFlags};
use zeroize::Zeroize;

/// A `T` stored in its own locked pages. Memory that `T` points to is not locked, and must hold no secret.
///
/// ```
/// # use crypto::Locked;
/// let mut key = Locked::new([0u8; 32])?; // blank first,
/// key[0] = 7; // then filled in place
/// assert_eq!(format!("{key:?}"), "[redacted]");
/// # Ok::<(), crypto::LockedError>(())
/// ```
pub struct Locked<T: Zeroize> {
    value: NonNull<T>,
    pages: Pages,
}

#[derive(Debug, thiserror::Error)]
pub enum LockedError {
    #[error("no memory for {bytes} bytes of key material: {source}; free memory or raise the process's limits")]
    Map { bytes: usize, source: io::Error },
    #[error(
        "cannot lock {bytes} bytes of key material in memory: {source}; raise RLIMIT_MEMLOCK (`ulimit -l`, systemd LimitMEMLOCK=) or grant CAP_IPC_LOCK"
    )]
    Lock { bytes: usize, source: io::Error },
    #[error(
        "cannot keep {bytes} bytes of key material out of core dumps: {source}; run on a kernel with MADV_DONTDUMP"
    )]
    Advise { bytes: usize, source: io::Error },
}

impl<T: Zeroize> Locked<T> {
    /// Moves `blank` to locked pages. It must hold no secret yet: the move may leave a copy of it on the stack.
    pub fn new(blank: T) -> Result<Locked<T>, LockedError> {
        assert!(align_of::<T>() <= page_bytes());
        let pages = Pages::map(size_of::<T>())?;
        let value = pages.usable.cast::<T>();
        // SAFETY: the usable part is writable, owned by `pages`, at least `size_of::<T>()` bytes long, and aligned to a
        // page, which the assertion above makes enough for T.
        unsafe { value.write(blank) };
        Ok(Locked { value, pages })
    }
}

impl<T: Zeroize> Drop for Locked<T> {
    fn drop(&mut self) {
        (**self).zeroize();
        // SAFETY: the value was written by `new` and is dropped only here.
        unsafe { ptr::drop_in_place(self.value.as_ptr()) };
        // T's `zeroize` may have skipped some bytes, such as padding.
        self.pages.wipe();
    }
}

impl<T: Zeroize> Deref for Locked<T> {
    type Target = T;

    fn deref(&self) -> &T {
        // SAFETY: `value` points at a T that lives as long as `self`.
        unsafe { self.value.as_ref() }
    }
}

impl<T: Zeroize> DerefMut for Locked<T> {
    fn deref_mut(&mut self) -> &mut T {
        // SAFETY: as in `deref`, and `self` is borrowed exclusively.
        unsafe { self.value.as_mut() }
    }
}

impl<T: Zeroize> fmt::Debug for Locked<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("[redacted]")
    }
}

// SAFETY: a Locked owns its T and the pages it lives in, as a Box would.
unsafe impl<T: Zeroize + Send> Send for Locked<T> {}
// SAFETY: a shared Locked gives out only `&T`.
unsafe impl<T: Zeroize + Sync> Sync for Locked<T> {}

/// One mapping: an inaccessible page, the locked pages, an inaccessible page.
struct Pages {
    mapping: NonNull<u8>,
    mapping_bytes: usize,
    usable: NonNull<u8>,
    usable_bytes: usize,
}

impl Pages {
    fn map(bytes: usize) -> Result<Pages, LockedError> {
        let page = page_bytes();
        let usable_bytes = bytes.max(1).next_multiple_of(page);
        let mapping_bytes = usable_bytes + 2 * page;
        let map_error = |source: rustix::io::Errno| LockedError::Map { bytes, source: source.into() };
        // SAFETY: a new private mapping at an address of the kernel's choice touches no memory
        // that is in use.
        let mapping = unsafe {
            rustix::mm::mmap_anonymous(ptr::null_mut(), mapping_bytes, ProtFlags::empty(), MapFlags::PRIVATE)
        }
        .map_err(map_error)?;
        let mapping = NonNull::new(mapping.cast::<u8>()).expect("mmap never returns null");
        let pages = Pages {
            mapping,
            mapping_bytes,
            // SAFETY: one page into a mapping of at least three.
            usable: unsafe { mapping.add(page) },
            usable_bytes,
        };

        let usable = pages.usable.as_ptr().cast();
        // SAFETY: the range lies inside the mapping made above, to which no reference exists yet.
        unsafe { rustix::mm::mprotect(usable, usable_bytes, MprotectFlags::READ | MprotectFlags::WRITE) }
            .map_err(map_error)?;
        // SAFETY: as above; the advice changes no content.
        unsafe { rustix::mm::madvise(usable, usable_bytes, Advice::LinuxDontDump) }
            .map_err(|source| LockedError::Advise { bytes, source: source.into() })?;
        // SAFETY: as above; locking changes no content.
        unsafe { rustix::mm::mlock(usable, usable_bytes) }
            .map_err(|source| LockedError::Lock { bytes, source: source.into() })?;
        Ok(pages)
    }

    fn wipe(&mut self) {
        // SAFETY: the usable part is mapped, writable and borrowed exclusively; fresh anonymous
        // pages are zeroed, so every byte of it is initialised.
        let bytes = unsafe { std::slice::from_raw_parts_mut(self.usable.as_ptr(), self.usable_bytes) };
        bytes.zeroize();
    }
}

impl Drop for Pages {
    fn drop(&mut self) {
        // SAFETY: `map` made the mapping, and nothing points into it any more. Unmapping also unlocks. For a whole
        // mapping it cannot fail; if it did, the pages would leak, wiped.
        let _ = unsafe { rustix::mm::munmap(self.mapping.as_ptr().cast(), self.mapping_bytes) };
    }
}

fn page_bytes() -> usize {
    // SAFETY: sysconf only reads a constant of the system.
    let bytes = unsafe { libc::sysconf(libc::_SC_PAGESIZE) };
    usize::try_from(bytes).expect("every system has a page size")
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::cell::Cell;
    use std::rc::Rc;

    /// The `VmFlags` line of the mapping that holds `address`.
    fn vm_flags(address: usize) -> String {
        let smaps = std::fs::read_to_string("/proc/self/smaps").unwrap();
        let mut inside = false;
        for line in smaps.lines() {
            let range = line.split(' ').next().unwrap().split_once('-');
            if let Some((start, end)) = range
                && let (Ok(start), Ok(end)) = (usize::from_str_radix(start, 16), usize::from_str_radix(end, 16))
            {
                inside = (start..end).contains(&address);
            }
            if inside && let Some(flags) = line.strip_prefix("VmFlags:") {
                return format!("{flags} ");
            }
        }
        panic!("no mapping holds {address:#x}");
    }

    #[test]
    fn pages_are_locked_and_not_dumped() {
        let secret = Locked::new([0u8; 5000]).unwrap();
        for offset in [0, 4999] {
            let flags = vm_flags(secret.as_ptr() as usize + offset);
            assert!(flags.contains(" lo "), "not locked: {flags}");
            assert!(flags.contains(" dd "), "not left out of dumps: {flags}");
        }
    }

    #[test]
    fn guard_pages_are_inaccessible() {
        let secret = Locked::new([0u8; 64]).unwrap();
        let page = page_bytes();
        let start = secret.as_ptr() as usize;
        for neighbour in [start - 1, start + page] {
            let flags = vm_flags(neighbour);
            assert!(!flags.contains(" rd "), "readable: {flags}");
            assert!(!flags.contains(" wr "), "writable: {flags}");
        }
    }

    #[test]
    fn debug_is_redacted() {
        let mut secret = Locked::new([0u8; 64]).unwrap();
        secret.fill(0xa5);
        assert_eq!(*secret, [0xa5; 64]);
        assert_eq!(format!("{secret:?} {secret:#?}"), "[redacted] [redacted]");
    }

    struct Witness(Rc<Cell<u32>>);

    impl Zeroize for Witness {
        fn zeroize(&mut self) {
            assert_eq!(self.0.get(), 0, "wiped after it was dropped");
            self.0.set(1);
        }
    }

    impl Drop for Witness {
        fn drop(&mut self) {
            self.0.set(self.0.get() + 10);
        }
    }

    #[test]
    fn drop_wipes_and_then_drops_once() {
        let seen = Rc::new(Cell::new(0));
        drop(Locked::new(Witness(seen.clone())).unwrap());
        assert_eq!(seen.get(), 11);
    }

    #[test]
    fn wipe_clears_every_byte() {
        let mut pages = Pages::map(100).unwrap();
        // SAFETY: the usable part is mapped and writable, and at least a page long.
        unsafe { pages.usable.as_ptr().write_bytes(0xff, pages.usable_bytes) };
        pages.wipe();
        // SAFETY: as above, and initialised by the line before.
        let bytes = unsafe { std::slice::from_raw_parts(pages.usable.as_ptr(), pages.usable_bytes) };
        assert!(bytes.iter().all(|&byte| byte == 0));
    }

    #[test]
    fn lock_error_names_the_remedy() {
        let error = LockedError::Lock { bytes: 64, source: io::Error::from_raw_os_error(libc::ENOMEM) };
        let text = error.to_string();
        assert!(text.contains("64 bytes"), "{text}");
        assert!(text.contains("RLIMIT_MEMLOCK"), "{text}");
    }
}
