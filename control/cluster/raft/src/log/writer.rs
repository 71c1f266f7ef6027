//! The thread that writes, truncates and removes the log's files.

use std::{
    fs, io,
    os::unix::fs::FileExt as _,
    sync::{Arc, mpsc},
};

use mesh_files::stall::{Operation, Pending};

use super::{
    BATCH_BYTES, FILE_BYTES, Job, PendingAppend, Segment, Writer, sync_directory, zero_tail,
};
use crate::{disk::DiskError, segment, types::LogId};

impl Writer {
    pub(super) fn run(&mut self, queue: &mpsc::Receiver<Job>) {
        let mut next = queue.recv().ok();
        while let Some(job) = next {
            next = match job {
                Job::Other(work) => {
                    let pending = self.begin();
                    work(self);
                    drop(pending);
                    queue.recv().ok()
                }
                Job::Append { first, mut ciphertext, done } => {
                    let mut all_done = vec![done];
                    let mut bytes: usize = ciphertext.iter().map(Vec::len).sum();
                    let mut after = None;
                    while bytes < BATCH_BYTES {
                        match queue.try_recv() {
                            Ok(Job::Append { ciphertext: more, done, .. }) => {
                                bytes += more.iter().map(Vec::len).sum::<usize>();
                                ciphertext.extend(more);
                                all_done.push(done);
                            }
                            Ok(other) => {
                                after = Some(other);
                                break;
                            }
                            Err(_) => break,
                        }
                    }
                    self.append(first, &ciphertext, all_done);
                    after.or_else(|| queue.recv().ok())
                }
            };
        }
    }

    fn begin(&self) -> Pending {
        Pending::begin(Operation::Write(self.shared.dir.clone()))
    }

    /// Writes and syncs a batch, then reports the result to each of its appends.
    fn append(&mut self, first: u64, ciphertext: &[Vec<u8>], done: Vec<PendingAppend>) {
        if self.broken.is_none()
            && let Err(error) = self.write(first, ciphertext)
        {
            self.broken = Some(error.to_string());
        }
        for done in done {
            done.notify
                .io_completed(self.broken.clone().map_or(Ok(()), |why| Err(io::Error::other(why))));
        }
    }

    fn write(&self, first: u64, mut ciphertext: &[Vec<u8>]) -> Result<(), DiskError> {
        let _pending = self.begin();
        self.begin_at(first)?;
        while let Some(first) = ciphertext.first() {
            let mut segment = match self.shared.state.lock().segments.back() {
                Some(segment) => {
                    (Arc::clone(&segment.file), segment.end, segment.bytes, segment.path.clone())
                }
                None => return Err(self.shared.malformed(0, "the log has no segment file")),
            };
            let space_left = |end: u32, bytes: u64| bytes.saturating_sub(end.into()) as usize;
            if space_left(segment.1, segment.2) < segment::size(first.len()) {
                let next = self.shared.state.lock().written();
                let bytes = FILE_BYTES.max((segment::HEADER + segment::size(first.len())) as u64);
                let new = self.shared.create(next, bytes)?;
                segment = (Arc::clone(&new.file), new.end, new.bytes, new.path.clone());
                let mut state = self.shared.state.lock();
                // Files are named after their first index. So if the last file was empty but too
                // small for this entry, the new file has just overwritten it. Drop it from the
                // list.
                let _ = state.segments.pop_back_if(|segment| segment.first == next);
                state.segments.push_back(new);
            }
            let (file, begin, bytes, path) = segment;
            let mut out = Vec::new();
            let mut records = Vec::new();
            let fits = |out: &Vec<u8>, ciphertext: &Vec<u8>| {
                out.len() + segment::size(ciphertext.len()) <= space_left(begin, bytes)
            };
            while let Some((first, rest)) = ciphertext.split_first()
                && fits(&out, first)
            {
                let at = begin + out.len() as u32;
                records.push(segment::put(&mut out, at, begin, first));
                ciphertext = rest;
            }
            let written = file.write_all_at(&out, begin.into()).and_then(|()| file.sync_data());
            written.map_err(self.shared.io_error(&path))?;
            let mut state = self.shared.state.lock();
            if let Some(segment) = state.segments.back_mut() {
                segment.records.append(&mut records);
                segment.end = begin + out.len() as u32;
            }
            let written = state.written();
            state.evict(written);
        }
        Ok(())
    }

    /// If the log is empty, replaces its only segment file with one that starts at index `first`.
    fn begin_at(&self, first: u64) -> Result<(), DiskError> {
        let state = self.shared.state.lock();
        let Some(segment) = state.segments.back() else { return Ok(()) };
        if segment.records.is_empty() && segment.first != first && state.segments.len() == 1 {
            let old = segment.path.clone();
            drop(state);

            let segment = self.shared.create(first, FILE_BYTES)?;
            fs::remove_file(&old).map_err(self.shared.io_error(&old))?;
            self.shared.state.lock().segments = [segment].into();
        }
        Ok(())
    }

    /// Removes all entries after `last`.
    pub(super) fn truncate(&mut self, last: Option<LogId>) -> Result<(), DiskError> {
        let new_next = last.map_or(0, |id| id.index + 1);
        let mut state = self.shared.state.lock();
        state.retain_recent(|index| index < new_next);
        if state.next() > new_next {
            state.last = last.or(state.purged);
        }
        // Remove the newest file first, so that a crash leaves no gap.
        let mut removed = Vec::new();
        while state.segments.len() > 1
            && state.segments.back().is_some_and(|segment| segment.first >= new_next)
        {
            removed.extend(state.segments.pop_back());
        }
        // Async threads take this lock, so it is never held while waiting for the disk.
        drop(state);

        for segment in removed {
            fs::remove_file(&segment.path).map_err(self.shared.io_error(&segment.path))?;
        }
        sync_directory(&self.shared.dir).map_err(self.shared.io_error(&self.shared.dir))?;

        let mut state = self.shared.state.lock();
        let Some(segment) = state.segments.back_mut() else { return Ok(()) };
        let retained = (new_next.saturating_sub(segment.first) as usize).min(segment.records.len());
        let end = match segment.records.get(retained) {
            // `record` covers only the encrypted entry, so step back to cut off its header too.
            Some(record) => record.start - (segment::size(0) as u32),
            None => return Ok(()),
        };
        segment.records.truncate(retained);
        segment.end = end;

        let file = Arc::clone(&segment.file);
        let bytes = segment.bytes;
        let path = segment.path.clone();
        drop(state);
        zero_tail(&file, end.into(), bytes).map_err(self.shared.io_error(&path))
    }

    /// Removes all entries up to and including `upto`. The caller must already have saved `upto`
    /// with `save_purged`.
    pub(super) fn purge(&mut self, upto: LogId) -> Result<(), DiskError> {
        let new_first = upto.index + 1;
        let mut state = self.shared.state.lock();
        state.retain_recent(|index| index >= new_first);
        state.purged = state.purged.max(Some(upto));
        let purges_all = state.last.is_none_or(|last| last.index <= upto.index);
        let mut removed = Vec::new();
        while state.segments.get(1).is_some_and(|later| later.first <= new_first)
            || purges_all && !state.segments.is_empty()
        {
            removed.extend(state.segments.pop_front());
        }
        if purges_all {
            state.last = Some(upto);
        }
        drop(state);
        if purges_all {
            // Create the new file before removing the old ones. If a crash left no file at all, the
            // next start would report the log as lost.
            let segment = self.shared.create(new_first, FILE_BYTES)?;
            removed.retain(|old: &Segment| old.path != segment.path);
            self.shared.state.lock().segments.push_back(segment);
        }
        for segment in removed {
            fs::remove_file(&segment.path).map_err(self.shared.io_error(&segment.path))?;
        }
        Ok(())
    }
}
