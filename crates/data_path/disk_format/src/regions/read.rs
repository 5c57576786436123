//! Reads the headers and the rows of a region table, around the blocks that are damaged.

use std::io;
use std::path::Path;

use super::block::{BLOCK_BYTES, Block, ROWS_PER_BLOCK, TableHeader, rows_from_block};
use super::medium::Medium;
use super::{HEADER_PLACES, RUN_BYTES_MAX, RegionTableError, VIEW_SHIFT, offset_of, place_of};
use crate::layers::is_unreadable;

/// The newer intact one of the two headers.
pub(super) struct NewestHeader {
    pub(super) header: TableHeader,
    /// The number of its block.
    pub(super) place: u64,
    pub(super) is_other_damaged: bool,
}

/// The rows that were read from a table.
pub(super) struct Loaded {
    pub(super) rows: Vec<u64>,
    /// The numbers of the blocks that are not sparse.
    pub(super) written: Vec<usize>,
    /// How many blocks are damaged.
    pub(super) damaged: usize,
}

pub(super) fn read_header(medium: &dyn Medium, path: &Path) -> Result<NewestHeader, RegionTableError> {
    let mut newest: Option<(TableHeader, u64)> = None;
    let mut is_other_damaged = false;
    let mut read_error = None;
    for place in HEADER_PLACES {
        let mut block = [0; BLOCK_BYTES];
        let found = match medium.read(&mut block, offset_of(place)) {
            Ok(()) => TableHeader::from_block(&block, place)
                .map_err(|found| RegionTableError::UnknownFormat { path: path.to_owned(), found })?,
            Err(error) if is_unreadable(&error) => {
                read_error = Some(error);
                None
            }
            Err(error) => return Err(RegionTableError::io(path, "read")(error)),
        };
        match (found, newest) {
            (None, _) => {
                log::warn!("{}: the header at {} is damaged", path.display(), offset_of(place));
                is_other_damaged = true;
            }
            (Some(header), Some((other, _))) if header.generation <= other.generation => {}
            (Some(header), _) => newest = Some((header, place)),
        }
    }
    match (newest, read_error) {
        (Some((header, place)), _) => Ok(NewestHeader { header, place, is_other_damaged }),
        (None, Some(error)) => Err(RegionTableError::io(path, "read")(error)),
        (None, None) => Err(RegionTableError::Damaged { path: path.to_owned() }),
    }
}

/// Reads all rows. Those of a damaged block count as written in the accepted view, with intent.
pub(super) fn read_rows(medium: &dyn Medium, header: &TableHeader, path: &Path) -> io::Result<Loaded> {
    let count = header.count as usize;
    let mut loaded = Loaded { rows: Vec::with_capacity(count), written: Vec::new(), damaged: 0 };
    let unknown = [header.accepted << VIEW_SHIFT | 1; ROWS_PER_BLOCK];
    let blocks = count.div_ceil(ROWS_PER_BLOCK);
    for start in (0..blocks).step_by(RUN_BLOCKS_MAX) {
        let run = read_run(medium, place_of(start), RUN_BLOCKS_MAX.min(blocks - start))?;
        for (number, block) in (start..).zip(run) {
            let is_blank = block == Some([0; BLOCK_BYTES]);
            let rows = match block {
                Some(_) if is_blank && header.is_dense => None,
                Some(block) => rows_from_block(&block, place_of(number)),
                None => None,
            };
            if rows.is_none() {
                loaded.damaged += 1;
            }
            if rows.is_none() || !is_blank {
                loaded.written.push(number);
            }
            let wanted = ROWS_PER_BLOCK.min(count - loaded.rows.len());
            loaded.rows.extend_from_slice(&rows.unwrap_or(unknown)[..wanted]);
        }
    }
    if loaded.damaged > 0 {
        log::warn!(
            "{}: {} blocks are damaged: their regions will be compared with the other copies",
            path.display(),
            loaded.damaged
        );
    }
    Ok(loaded)
}

/// Reads `count` blocks from `place` on. A block is `None` if it cannot be read, or lies beyond the end of the file.
fn read_run(medium: &dyn Medium, place: u64, count: usize) -> io::Result<Vec<Option<Block>>> {
    let present = (medium.length_bytes()? / BLOCK_BYTES as u64).saturating_sub(place).min(count as u64);
    let mut blocks = vec![[0; BLOCK_BYTES]; present as usize];
    let mut run = Vec::with_capacity(count);
    if present > 0 {
        match medium.read(blocks.as_flattened_mut(), offset_of(place)) {
            Ok(()) => run.extend(blocks.into_iter().map(Some)),
            Err(error) if !is_unreadable(&error) => return Err(error),
            Err(_) if present == 1 => {}
            Err(_) => {
                let half = present / 2;
                run.extend(read_run(medium, place, half as usize)?);
                run.extend(read_run(medium, place + half, (present - half) as usize)?);
            }
        }
    }
    run.resize(count, None);
    Ok(run)
}

const RUN_BLOCKS_MAX: usize = RUN_BYTES_MAX / BLOCK_BYTES;
