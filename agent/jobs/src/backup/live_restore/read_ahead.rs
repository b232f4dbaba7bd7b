//! Speeds up a live restore by prefetching from the repository.
//!
//! A disk is stored in *pieces* of a fixed size. QEMU copies a disk with one large read after another, each
//! of which would have to wait for the repository. A large read therefore starts parallel fetches of the
//! following pieces. The small, scattered reads of a booting guest fetch only what they need. While they
//! occur, fewer pieces are prefetched, so that the guest gets its share of a slow link.

use std::collections::VecDeque;
use std::io;
use std::sync::{Arc, Mutex, OnceLock};
use std::time::{Duration, Instant};

use palisade_os::sync::lock;

use crate::backup::tool::restic::{PARALLEL_READS, PIECE_BYTES, PieceId, piece_range};

/// The size of the reads by which QEMU copies a disk.
const LARGE_READ_BYTES: usize = 512 << 10;
/// The number of pieces to prefetch while the guest has priority.
const PREFETCH_WHILE_GUEST_READS: usize = 2;
/// The guest has priority for this long after one of its reads has needed the repository.
const GUEST_PRIORITY_TIME: Duration = Duration::from_secs(1);
/// The maximum number of cached pieces, of 4 MiB each. This is enough to prefetch for QEMU's copy and for one
/// large read of the guest at the same time.
const CACHED_PIECES_MAX: usize = 2 * PARALLEL_READS;

/// The result of a fetch, which is set when the fetch ends. The value is `None` if it has failed.
type FetchedPiece = Arc<OnceLock<Option<Vec<u8>>>>;

pub(super) struct ReadAhead<R> {
    /// The size of each disk.
    disk_bytes: Vec<u64>,
    /// The function that reads from the backup. A read must not cross the boundary of a piece.
    source: Arc<R>,
    /// The cached pieces, oldest first.
    pieces: Mutex<VecDeque<(PieceId, FetchedPiece)>>,
    /// When the latest read that missed the cache ended.
    last_cache_miss: Mutex<Option<Instant>>,
}

impl<R: Fn(usize, &mut [u8], u64) -> io::Result<()> + Send + Sync + 'static> ReadAhead<R> {
    pub(super) fn new(disk_bytes: Vec<u64>, source: R) -> Self {
        Self {
            disk_bytes,
            source: Arc::new(source),
            pieces: Mutex::default(),
            last_cache_miss: Mutex::default(),
        }
    }

    pub(super) fn read(&self, disk: usize, mut buffer: &mut [u8], mut offset: u64) -> io::Result<()> {
        if buffer.len() >= LARGE_READ_BYTES {
            self.begin_fetching(PieceId { disk, number: offset / PIECE_BYTES });
        }
        while !buffer.is_empty() {
            let offset_in_piece = (offset % PIECE_BYTES) as usize;
            let (part, rest) = buffer.split_at_mut(buffer.len().min(PIECE_BYTES as usize - offset_in_piece));
            let piece = self.find(PieceId { disk, number: offset / PIECE_BYTES });
            let cached = piece
                .as_ref()
                .and_then(|piece| piece.wait().as_ref()?.get(offset_in_piece..offset_in_piece + part.len()));
            match cached {
                Some(data) => part.copy_from_slice(data),
                None => {
                    (self.source)(disk, part, offset)?;
                    *lock(&self.last_cache_miss) = Some(Instant::now());
                }
            }
            offset += part.len() as u64;
            buffer = rest;
        }
        Ok(())
    }

    fn find(&self, wanted: PieceId) -> Option<FetchedPiece> {
        lock(&self.pieces).iter().find(|(id, _)| *id == wanted).map(|(_, piece)| Arc::clone(piece))
    }

    fn begin_fetching(&self, first: PieceId) {
        let disk_bytes = self.disk_bytes.get(first.disk).copied().unwrap_or(0);
        let is_guest_reading =
            lock(&self.last_cache_miss).is_some_and(|time| time.elapsed() < GUEST_PRIORITY_TIME);
        let count = if is_guest_reading { PREFETCH_WHILE_GUEST_READS } else { PARALLEL_READS };
        let mut pieces = lock(&self.pieces);
        for number in (first.number..disk_bytes.div_ceil(PIECE_BYTES)).take(count) {
            let id = PieceId { number, ..first };
            if pieces.iter().any(|(known, _)| *known == id) {
                continue;
            }
            if pieces.len() >= CACHED_PIECES_MAX {
                // A piece that is still being fetched is never evicted, which bounds the number of threads
                // and their memory.
                let Some(oldest) = pieces.iter().position(|(_, piece)| piece.get().is_some()) else { return };
                pieces.remove(oldest);
            }
            let piece = FetchedPiece::default();
            let source = Arc::clone(&self.source);
            let result = Arc::clone(&piece);
            let fetch = move || {
                let range = piece_range(number, disk_bytes);
                let mut data = vec![0; (range.end - range.start) as usize];
                result.get_or_init(|| source(id.disk, &mut data, range.start).ok().map(|()| data));
            };
            if std::thread::Builder::new().spawn(fetch).is_ok() {
                pieces.push_back((id, piece));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

    use proptest::prelude::*;

    use super::*;

    const DISK_BYTES: u64 = 40 * PIECE_BYTES + 512;

    /// Fills each sector with a byte that depends on its disk and its number.
    fn fill(disk: usize, buffer: &mut [u8], offset: u64) {
        for (sector, number) in buffer.chunks_mut(512).zip(offset / 512..) {
            sector.fill((number % 251) as u8 + disk as u8);
        }
    }

    #[test]
    fn a_sequential_copy_fetches_each_byte_once() {
        let fetched = Arc::new(AtomicU64::new(0));
        let counter = Arc::clone(&fetched);
        let cache = ReadAhead::new(vec![DISK_BYTES], move |_, buffer: &mut [u8], _| {
            counter.fetch_add(buffer.len() as u64, Relaxed);
            Ok(())
        });
        for offset in (0..DISK_BYTES).step_by(LARGE_READ_BYTES) {
            cache
                .read(0, &mut vec![0; LARGE_READ_BYTES.min((DISK_BYTES - offset) as usize)], offset)
                .unwrap();
        }
        assert_eq!(fetched.load(Relaxed), DISK_BYTES);
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(8))]
        #[test]
        fn a_read_returns_the_right_data_unless_it_covers_an_unreadable_piece(
            reads in prop::collection::vec((0..2_usize, 0..DISK_BYTES / 512, 1..10_000_u64), 1..6),
            unreadable in 0..41_u64,
        ) {
            let cache = ReadAhead::new(vec![DISK_BYTES; 2], move |disk, buffer: &mut [u8], offset| {
                assert_eq!(offset / PIECE_BYTES, (offset + buffer.len() as u64 - 1) / PIECE_BYTES);
                fill(disk, buffer, offset);
                if offset / PIECE_BYTES == unreadable { Err(io::ErrorKind::Other.into()) } else { Ok(()) }
            });
            for (disk, sector, sectors) in reads {
                let start = sector * 512;
                let end = DISK_BYTES.min((sector + sectors) * 512);
                let mut expected = vec![0; (end - start) as usize];
                let mut data = expected.clone();
                fill(disk, &mut expected, start);
                let must_fail = (start / PIECE_BYTES..=(end - 1) / PIECE_BYTES).contains(&unreadable);
                prop_assert_eq!(cache.read(disk, &mut data, start).is_err(), must_fail);
                prop_assert!(must_fail || data == expected);
            }
        }
    }
}
