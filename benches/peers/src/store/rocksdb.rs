//! RocksDB, through the C API of Debian's library.
//!
//! Guards: only this file calls the non-transactional API. Every object from the library is freed
//! exactly once.

#![allow(unsafe_code)]

use std::ffi::{CStr, CString, c_char, c_int, c_uchar, c_void};
use std::path::{Path, PathBuf};
use std::ptr;

use super::{
    Cursor, Direction, Level, NamedKeyspace, Order, Outcome, Session, Store, StoreOptions, Tuning, pairs, touch,
};
use crate::data::{Key, Values};

/// An opaque pointer to any RocksDB object.
pub type Object = *mut c_void;

#[link(name = "rocksdb")]
unsafe extern "C" {
    fn rocksdb_options_create() -> Object;
    fn rocksdb_options_destroy(options: Object);
    fn rocksdb_options_set_create_if_missing(options: Object, yes: c_uchar);
    fn rocksdb_options_set_write_buffer_size(options: Object, bytes: usize);
    fn rocksdb_options_set_max_total_wal_size(options: Object, bytes: u64);
    fn rocksdb_open_column_families(
        options: Object,
        path: *const c_char,
        count: c_int,
        names: *const *const c_char,
        each: *const Object,
        handles: *mut Object,
        error: *mut *mut c_char,
    ) -> Object;
    fn rocksdb_column_family_handle_destroy(family: Object);
    fn rocksdb_close(db: Object);
    fn rocksdb_free(pointer: *mut c_void);
    fn rocksdb_writeoptions_create() -> Object;
    fn rocksdb_writeoptions_set_sync(options: Object, yes: c_uchar);
    fn rocksdb_writeoptions_destroy(options: Object);
    fn rocksdb_readoptions_create() -> Object;
    fn rocksdb_readoptions_destroy(options: Object);
    fn rocksdb_put(
        db: Object,
        options: Object,
        key: *const c_char,
        key_len: usize,
        value: *const c_char,
        value_len: usize,
        error: *mut *mut c_char,
    );
    fn rocksdb_get_pinned(
        db: Object,
        options: Object,
        key: *const c_char,
        key_len: usize,
        error: *mut *mut c_char,
    ) -> Object;
    fn rocksdb_pinnableslice_value(slice: Object, len: *mut usize) -> *const c_char;
    fn rocksdb_pinnableslice_destroy(slice: Object);
    fn rocksdb_batched_multi_get_cf(
        db: Object,
        options: Object,
        family: Object,
        count: usize,
        keys: *const *const c_char,
        lens: *const usize,
        values: *mut Object,
        errors: *mut *mut c_char,
        sorted: bool,
    );
    fn rocksdb_writebatch_create() -> Object;
    fn rocksdb_writebatch_destroy(batch: Object);
    fn rocksdb_writebatch_put(
        batch: Object,
        key: *const c_char,
        key_len: usize,
        value: *const c_char,
        value_len: usize,
    );
    fn rocksdb_write(db: Object, options: Object, batch: Object, error: *mut *mut c_char);
    fn rocksdb_create_iterator(db: Object, options: Object) -> Object;
    fn rocksdb_iter_destroy(iterator: Object);
    fn rocksdb_iter_seek(iterator: Object, key: *const c_char, len: usize);
    fn rocksdb_iter_valid(iterator: Object) -> c_uchar;
    fn rocksdb_iter_next(iterator: Object);
    fn rocksdb_iter_key(iterator: Object, len: *mut usize) -> *const c_char;
    fn rocksdb_iter_value(iterator: Object, len: *mut usize) -> *const c_char;
    fn rocksdb_flushoptions_create() -> Object;
    fn rocksdb_flushoptions_destroy(options: Object);
    fn rocksdb_flush_cf(db: Object, options: Object, family: Object, error: *mut *mut c_char);
    fn rocksdb_iter_seek_for_prev(iterator: Object, key: *const c_char, len: usize);
    fn rocksdb_envoptions_create() -> Object;
    fn rocksdb_envoptions_destroy(options: Object);
    fn rocksdb_sstfilewriter_create(env: Object, options: Object) -> Object;
    fn rocksdb_sstfilewriter_open(writer: Object, path: *const c_char, error: *mut *mut c_char);
    fn rocksdb_sstfilewriter_put(
        writer: Object,
        key: *const c_char,
        key_len: usize,
        value: *const c_char,
        value_len: usize,
        error: *mut *mut c_char,
    );
    fn rocksdb_sstfilewriter_finish(writer: Object, error: *mut *mut c_char);
    fn rocksdb_sstfilewriter_destroy(writer: Object);
    fn rocksdb_ingestexternalfileoptions_create() -> Object;
    fn rocksdb_ingestexternalfileoptions_set_move_files(options: Object, yes: c_uchar);
    fn rocksdb_ingestexternalfileoptions_destroy(options: Object);
    fn rocksdb_ingest_external_file(
        db: Object,
        paths: *const *const c_char,
        count: usize,
        options: Object,
        error: *mut *mut c_char,
    );
    fn rocksdb_iter_prev(iterator: Object);
    fn rocksdb_create_column_family(
        db: Object,
        options: Object,
        name: *const c_char,
        error: *mut *mut c_char,
    ) -> Object;
    fn rocksdb_drop_column_family(db: Object, family: Object, error: *mut *mut c_char);
    fn rocksdb_writebatch_put_cf(
        batch: Object,
        family: Object,
        key: *const c_char,
        key_len: usize,
        value: *const c_char,
        value_len: usize,
    );
    fn rocksdb_delete_range_cf(
        db: Object,
        options: Object,
        family: Object,
        start: *const c_char,
        start_len: usize,
        limit: *const c_char,
        limit_len: usize,
        error: *mut *mut c_char,
    );
    fn rocksdb_approximate_sizes(
        db: Object,
        count: c_int,
        starts: *const *const c_char,
        start_lens: *const usize,
        limits: *const *const c_char,
        limit_lens: *const usize,
        sizes: *mut u64,
        error: *mut *mut c_char,
    );
    fn rocksdb_compact_range_cf(
        db: Object,
        family: Object,
        start: *const c_char,
        start_len: usize,
        limit: *const c_char,
        limit_len: usize,
    );
}

pub struct RocksDb {
    db: Object,
    family: Object,
    read: Object,
    durable: Object,
    no_wait: Object,
    tuning: Tuning,
    dir: PathBuf,
}

// SAFETY: RocksDB documents a database as thread-safe. The options are only read.
unsafe impl Send for RocksDb {}
// SAFETY: as above.
unsafe impl Sync for RocksDb {}

/// Runs `call` with an error out-parameter and converts the error to a result.
pub fn checked<T>(call: impl FnOnce(*mut *mut c_char) -> T) -> Outcome<T> {
    let mut error: *mut c_char = ptr::null_mut();
    let result = call(&raw mut error);
    take_error(error).map_or(Ok(result), Err)
}

/// Copies an error message and frees the original.
fn take_error(error: *mut c_char) -> Option<String> {
    if error.is_null() {
        return None;
    }
    // SAFETY: the library allocated this C string for the caller.
    let text = unsafe { CStr::from_ptr(error) }.to_string_lossy().into_owned();
    // SAFETY: the string is not used again.
    unsafe { rocksdb_free(error.cast()) };
    Some(text)
}

pub fn chars(bytes: &[u8]) -> *const c_char {
    bytes.as_ptr().cast()
}

/// The library's default options, with `create_if_missing`.
pub fn options() -> Object {
    // SAFETY: the object is created here and used as its own type. The caller destroys it.
    unsafe {
        let options = rocksdb_options_create();
        rocksdb_options_set_create_if_missing(options, 1);
        options
    }
}

impl RocksDb {
    pub fn open(dir: &Path, opening: StoreOptions) -> Outcome<Box<dyn Store>> {
        let path =
            CString::new(dir.join("rocksdb").into_os_string().into_encoded_bytes()).map_err(|e| e.to_string())?;
        // SAFETY: each object is created here, used as its own type, and destroyed once.
        unsafe {
            let options = options();
            if let Tuning::Memtables(bytes) = opening.tuning {
                rocksdb_options_set_write_buffer_size(options, bytes as usize);
                rocksdb_options_set_max_total_wal_size(options, 4 * bytes);
            }
            let mut family = ptr::null_mut();
            let names = [c"default".as_ptr()];
            let db = checked(|error| {
                rocksdb_open_column_families(
                    options,
                    path.as_ptr(),
                    1,
                    names.as_ptr(),
                    &raw const options,
                    &raw mut family,
                    error,
                )
            });
            rocksdb_options_destroy(options);
            let durable = rocksdb_writeoptions_create();
            rocksdb_writeoptions_set_sync(durable, 1);
            Ok(Box::new(RocksDb {
                db: db?,
                family,
                read: rocksdb_readoptions_create(),
                durable,
                no_wait: rocksdb_writeoptions_create(),
                tuning: opening.tuning,
                dir: dir.to_path_buf(),
            }))
        }
    }

    fn compact_family(&self, family: Object) -> Outcome<()> {
        // SAFETY: the objects are live. Null bounds mean the whole key range.
        unsafe {
            let options = rocksdb_flushoptions_create();
            let flushed = checked(|error| rocksdb_flush_cf(self.db, options, family, error));
            rocksdb_flushoptions_destroy(options);
            flushed?;
            rocksdb_compact_range_cf(self.db, family, ptr::null(), 0, ptr::null(), 0);
        }
        Ok(())
    }

    fn write_options(&self, level: Level) -> Object {
        match level {
            Level::Durable => self.durable,
            Level::NoWait => self.no_wait,
        }
    }
}

impl Drop for RocksDb {
    fn drop(&mut self) {
        // SAFETY: the objects were created in `open` and are not used again.
        unsafe {
            rocksdb_column_family_handle_destroy(self.family);
            rocksdb_close(self.db);
            rocksdb_readoptions_destroy(self.read);
            rocksdb_writeoptions_destroy(self.durable);
            rocksdb_writeoptions_destroy(self.no_wait);
        }
    }
}

impl Store for RocksDb {
    fn session(&self) -> Outcome<Box<dyn Session + '_>> {
        Ok(Box::new(RocksDbSession { store: self }))
    }

    fn settings(&self) -> String {
        format!("durable: sync=true; not waiting: sync=false (WAL to the kernel); {}", self.tuning.describe())
    }

    fn load(&self, keys: &[Key], values: &mut Values) -> Outcome<()> {
        super::load_by_batches(self.session()?.as_mut(), keys, values)?;
        self.compact()
    }

    fn cursor(&self) -> Outcome<Box<dyn Cursor + '_>> {
        Ok(Box::new(RocksDbCursor::new(self)))
    }

    fn estimate_bytes(&self, from: &Key, to: &Key) -> Outcome<u64> {
        let (from, to, len, mut bytes) = (chars(from), chars(to), size_of::<Key>(), 0);
        // SAFETY: each array has one element. The keys outlive the call.
        checked(|error| unsafe {
            rocksdb_approximate_sizes(
                self.db,
                1,
                &raw const from,
                &raw const len,
                &raw const to,
                &raw const len,
                &raw mut bytes,
                error,
            );
        })?;
        Ok(bytes)
    }

    fn delete_range(&self, from: &Key, to: &Key, level: Level) -> Outcome<()> {
        let options = self.write_options(level);
        // SAFETY: the keys outlive the call.
        checked(|error| unsafe {
            rocksdb_delete_range_cf(self.db, options, self.family, chars(from), from.len(), chars(to), to.len(), error);
        })
    }

    fn compact(&self) -> Outcome<()> {
        self.compact_family(self.family)
    }

    /// Writes one SST file and moves it into the database. The writer refuses unsorted keys.
    fn bulk_load(&self, _order: Order, keys: &mut dyn Iterator<Item = Key>, values: &mut Values) -> Outcome<()> {
        let path =
            CString::new(self.dir.join("load.sst").into_os_string().into_encoded_bytes()).map_err(|e| e.to_string())?;
        let path = path.as_ptr();
        // SAFETY: each object is created here and destroyed once. The bytes outlive the calls.
        unsafe {
            let (env, options, ingest) =
                (rocksdb_envoptions_create(), options(), rocksdb_ingestexternalfileoptions_create());
            rocksdb_ingestexternalfileoptions_set_move_files(ingest, 1);
            let writer = rocksdb_sstfilewriter_create(env, options);
            let loaded = checked(|error| rocksdb_sstfilewriter_open(writer, path, error)).and_then(|()| {
                for key in keys {
                    let value = values.take(1);
                    checked(|error| {
                        rocksdb_sstfilewriter_put(writer, chars(&key), key.len(), chars(value), value.len(), error)
                    })?;
                }
                checked(|error| rocksdb_sstfilewriter_finish(writer, error))?;
                checked(|error| rocksdb_ingest_external_file(self.db, &raw const path, 1, ingest, error))
            });
            rocksdb_sstfilewriter_destroy(writer);
            rocksdb_ingestexternalfileoptions_destroy(ingest);
            rocksdb_options_destroy(options);
            rocksdb_envoptions_destroy(env);
            loaded
        }
    }

    fn load_keyspace(&self, keys: &[Key], values: &mut Values) -> Outcome<Box<dyn NamedKeyspace + '_>> {
        // SAFETY: the options are created here and destroyed once.
        let handle = unsafe {
            let options = options();
            let handle = checked(|error| rocksdb_create_column_family(self.db, options, c"named".as_ptr(), error));
            rocksdb_options_destroy(options);
            handle?
        };
        let family = ColumnFamily { store: self, handle };
        for keys in keys.chunks(1000) {
            // SAFETY: the batch is created here and destroyed once. The bytes outlive the calls.
            unsafe {
                let batch = rocksdb_writebatch_create();
                for (key, value) in pairs(keys, values.take(keys.len())) {
                    rocksdb_writebatch_put_cf(batch, handle, chars(key), key.len(), chars(value), value.len());
                }
                let written = checked(|error| rocksdb_write(self.db, self.no_wait, batch, error));
                rocksdb_writebatch_destroy(batch);
                written?;
            }
        }
        self.compact_family(handle)?;
        Ok(Box::new(family))
    }
}

struct RocksDbSession<'a> {
    store: &'a RocksDb,
}

/// Touches a pinned value and releases it.
fn touched(slice: Object) -> Option<u64> {
    if slice.is_null() {
        return None;
    }
    let mut len = 0;
    // SAFETY: the caller owns the slice, whose bytes are valid until it is destroyed.
    unsafe {
        let bytes = rocksdb_pinnableslice_value(slice, &raw mut len);
        let sum = touch(std::slice::from_raw_parts(bytes.cast(), len));
        rocksdb_pinnableslice_destroy(slice);
        Some(sum)
    }
}

impl Session for RocksDbSession<'_> {
    fn put(&mut self, key: &[u8], value: &[u8], level: Level) -> Outcome<()> {
        let (db, options) = (self.store.db, self.store.write_options(level));
        // SAFETY: the bytes outlive the call.
        checked(|error| unsafe { rocksdb_put(db, options, chars(key), key.len(), chars(value), value.len(), error) })
    }

    fn batch(&mut self, keys: &[Key], values: &[u8], level: Level) -> Outcome<()> {
        // SAFETY: the batch is created here and destroyed once. The bytes outlive the calls.
        unsafe {
            let batch = rocksdb_writebatch_create();
            for (key, value) in pairs(keys, values) {
                rocksdb_writebatch_put(batch, chars(key), key.len(), chars(value), value.len());
            }
            let written = checked(|error| rocksdb_write(self.store.db, self.store.write_options(level), batch, error));
            rocksdb_writebatch_destroy(batch);
            written
        }
    }

    fn get(&mut self, key: &[u8]) -> Outcome<Option<u64>> {
        let store = self.store;
        // SAFETY: the bytes outlive the call.
        let slice = checked(|error| unsafe { rocksdb_get_pinned(store.db, store.read, chars(key), key.len(), error) })?;
        Ok(touched(slice))
    }

    fn multi_get(&mut self, keys: &[Key]) -> Outcome<usize> {
        let pointers: Vec<*const c_char> = keys.iter().map(|key| chars(key)).collect();
        let lens = vec![size_of::<Key>(); keys.len()];
        let mut values = vec![ptr::null_mut(); keys.len()];
        let mut errors: Vec<*mut c_char> = vec![ptr::null_mut(); keys.len()];
        let store = self.store;
        // SAFETY: all arrays have the given length and outlive the call.
        unsafe {
            rocksdb_batched_multi_get_cf(
                store.db,
                store.read,
                store.family,
                keys.len(),
                pointers.as_ptr(),
                lens.as_ptr(),
                values.as_mut_ptr(),
                errors.as_mut_ptr(),
                false,
            );
        }
        let found = values.into_iter().filter_map(touched).count();
        errors.into_iter().filter_map(take_error).next().map_or(Ok(found), Err)
    }

    fn scan(&mut self, from: &[u8], rows: u64) -> Outcome<u64> {
        Ok(RocksDbCursor::new(self.store).read(from, Direction::Forward, rows))
    }
}

struct RocksDbCursor<'a> {
    iterator: Object,
    _store: &'a RocksDb,
}

impl RocksDbCursor<'_> {
    fn new(store: &RocksDb) -> RocksDbCursor<'_> {
        // SAFETY: the store outlives the iterator.
        RocksDbCursor { iterator: unsafe { rocksdb_create_iterator(store.db, store.read) }, _store: store }
    }

    /// Reads at most `rows` rows, starting at `from`. Returns the number read.
    fn read(&mut self, from: &[u8], direction: Direction, rows: u64) -> u64 {
        let (iterator, mut seen) = (self.iterator, 0);
        // SAFETY: the iterator is live. Its bytes are used before it moves.
        unsafe {
            match direction {
                Direction::Forward => rocksdb_iter_seek(iterator, chars(from), from.len()),
                Direction::Backward => rocksdb_iter_seek_for_prev(iterator, chars(from), from.len()),
            }
            while rocksdb_iter_valid(iterator) != 0 {
                let (mut key_len, mut value_len) = (0, 0);
                let key = rocksdb_iter_key(iterator, &raw mut key_len);
                let value = rocksdb_iter_value(iterator, &raw mut value_len);
                let key = touch(std::slice::from_raw_parts(key.cast(), key_len));
                std::hint::black_box(key + touch(std::slice::from_raw_parts(value.cast(), value_len)));
                seen += 1;
                match direction {
                    _ if seen >= rows => break,
                    Direction::Forward => rocksdb_iter_next(iterator),
                    Direction::Backward => rocksdb_iter_prev(iterator),
                }
            }
        }
        seen
    }
}

impl Drop for RocksDbCursor<'_> {
    fn drop(&mut self) {
        // SAFETY: the iterator is not used again.
        unsafe { rocksdb_iter_destroy(self.iterator) };
    }
}

impl Cursor for RocksDbCursor<'_> {
    fn seek_and_step(&mut self, key: &Key, direction: Direction, steps: u64) -> Outcome<u64> {
        Ok(self.read(key, direction, steps + 1))
    }

    fn count_from(&mut self, key: &Key) -> Outcome<u64> {
        let mut seen = 0;
        // SAFETY: the iterator is live, and the key outlives the call.
        unsafe {
            rocksdb_iter_seek(self.iterator, chars(key), key.len());
            while rocksdb_iter_valid(self.iterator) != 0 {
                seen += 1;
                rocksdb_iter_next(self.iterator);
            }
        }
        Ok(seen)
    }
}

struct ColumnFamily<'a> {
    store: &'a RocksDb,
    handle: Object,
}

impl NamedKeyspace for ColumnFamily<'_> {
    fn drop_keyspace(&mut self) -> Outcome<()> {
        // SAFETY: the handle is live.
        checked(|error| unsafe { rocksdb_drop_column_family(self.store.db, self.handle, error) })
    }
}

impl Drop for ColumnFamily<'_> {
    fn drop(&mut self) {
        // SAFETY: the handle is not used again.
        unsafe { rocksdb_column_family_handle_destroy(self.handle) };
    }
}
