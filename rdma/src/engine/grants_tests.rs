//! Tests of the grant table. A grant permits a peer to access a range of local memory. Sealing a
//! write grant revokes it and returns its buffer to the owner.
//!
//! The tests call the table directly, without a connection, so that they control the exact order of
//! events.

use super::*;
use crate::GRANT_TTL_UNLIMITED;
use crate::memory::Pool;
use proptest::prelude::*;

const LONG_TTL: Duration = Duration::from_secs(60);

fn new_table_with_write_grant(range: Range<usize>) -> (Pool, Arc<GrantTable>, Grant<Unsealed>) {
    let pool = Pool::create("test", 1 << 16).unwrap();
    let table = Arc::new(GrantTable::default());
    let grant = grant_write(
        &table,
        pool.try_lease(4096).unwrap(),
        range,
        LONG_TTL,
        random_key_source,
    )
    .unwrap();
    (pool, table, grant)
}

#[tokio::test]
async fn seal_waits_for_current_write_and_blocks_new_ones() {
    let (_pool, table, grant) = new_table_with_write_grant(100..200);
    let granted_range = grant.remote();
    let mut incoming_write = table
        .begin_write(
            granted_range.key,
            granted_range.address,
            granted_range.bytes,
        )
        .unwrap();
    incoming_write.bytes_mut().fill(7);
    let mut seal_future = Box::pin(grant.seal());
    assert!(
        tokio::time::timeout(Duration::from_millis(10), &mut seal_future)
            .await
            .is_err()
    );
    assert!(!incoming_write.is_permitted());
    assert!(
        table
            .begin_write(granted_range.key, granted_range.address, 1)
            .is_err()
    );
    drop(incoming_write);
    let sealed_buffer = seal_future.await;
    assert_eq!(&sealed_buffer[..], &[7; 100]);
    assert_eq!(sealed_buffer.into_buffer().len(), 4096);
}

#[tokio::test]
async fn buffer_is_held_until_write_ends() {
    let (pool, table, grant) = new_table_with_write_grant(0..4096);
    let granted_range = grant.remote();
    let incoming_write = table
        .begin_write(
            granted_range.key,
            granted_range.address,
            granted_range.bytes,
        )
        .unwrap();
    drop(grant);
    assert_eq!(
        pool.free_bytes(),
        pool.capacity_bytes() - 4096,
        "the buffer must not return to the pool during the write"
    );
    assert!(!incoming_write.is_permitted());
    drop(incoming_write);
    assert_eq!(pool.free_bytes(), pool.capacity_bytes());
    assert!(
        table
            .begin_write(granted_range.key, granted_range.address, 1)
            .is_err()
    );
}

#[tokio::test]
async fn cancelled_seal_returns_buffer_to_pool() {
    let (pool, table, grant) = new_table_with_write_grant(0..4096);
    let granted_range = grant.remote();
    let incoming_write = table
        .begin_write(granted_range.key, granted_range.address, 1)
        .unwrap();
    {
        let seal_future = grant.seal();
        assert!(
            tokio::time::timeout(Duration::from_millis(5), seal_future)
                .await
                .is_err()
        );
    }
    drop(incoming_write);
    assert_eq!(pool.free_bytes(), pool.capacity_bytes());
}

#[test]
fn grant_with_unlimited_ttl_never_expires() {
    let pool = Pool::create("test", 1 << 16).unwrap();
    let table = Arc::new(GrantTable::default());
    let in_100_years = Instant::now() + Duration::from_secs(100 * 365 * 24 * 3600);
    for (ttl, should_expire) in [(GRANT_TTL_UNLIMITED, false), (LONG_TTL, true)] {
        let grant = grant_write(
            &table,
            pool.try_lease(4096).unwrap(),
            0..4096,
            ttl,
            random_key_source,
        )
        .unwrap();
        let state = table.state.lock();
        assert_eq!(
            state.entries_by_key[&grant.remote().key].has_expired(in_100_years),
            should_expire,
            "{ttl:?}"
        );
        drop(state);
    }
}

#[tokio::test]
async fn seal_does_not_revoke_newer_grant_with_same_key() {
    let pool = Pool::create("test", 1 << 16).unwrap();
    let table = Arc::new(GrantTable::default());
    let allocate_same_key = |_, _, _| Ok(GrantKeySource::Fixed(7));
    let create_grant = || {
        grant_write(
            &table,
            pool.try_lease(4096).unwrap(),
            0..4096,
            LONG_TTL,
            allocate_same_key,
        )
        .unwrap()
    };
    let older_grant = create_grant();
    let incoming_write = table
        .begin_write(7, older_grant.remote().address, 1)
        .unwrap();
    let mut seal_future = Box::pin(older_grant.seal());
    assert!(
        tokio::time::timeout(Duration::ZERO, &mut seal_future)
            .await
            .is_err()
    );
    // When the WRITE ends, its key can be reused. Create a new grant with the same key before the
    // `seal` future is polled again.
    drop(incoming_write);
    let newer_grant = create_grant();
    drop(seal_future.await);
    assert!(
        table
            .begin_write(7, newer_grant.remote().address, 1)
            .is_ok()
    );
    assert_eq!(newer_grant.seal().await.into_buffer().len(), 4096);
}

#[tokio::test]
async fn closed_table_rejects_access_and_hands_buffers_back() {
    let (pool, table, grant) = new_table_with_write_grant(0..10);
    let granted_range = grant.remote();
    table.close();
    assert_eq!(
        table
            .begin_write(granted_range.key, granted_range.address, 1)
            .err(),
        Some(OperationError::Flushed)
    );
    let grant_error = grant_write(
        &table,
        pool.try_lease(1).unwrap(),
        0..1,
        LONG_TTL,
        random_key_source,
    )
    .err()
    .unwrap();
    assert_eq!(
        (grant_error.error, grant_error.buffer.len()),
        (GrantError::Disconnected, 1),
        "a failed grant must return the buffer"
    );
    drop(grant_error);
    assert_eq!(grant.seal().await.into_buffer().len(), 4096);
    assert_eq!(pool.free_bytes(), pool.capacity_bytes());
}

#[test]
fn grants_are_capped_and_ranges_checked() {
    let pool = Pool::create("test", 1 << 16).unwrap();
    let table = Arc::new(GrantTable::default());
    let source = pool.try_lease(4096).unwrap().freeze();
    let inverted_range = Range { start: 5, end: 4 };
    for range in [0..4097, 4097..4097, inverted_range, usize::MAX..usize::MAX] {
        assert_eq!(
            grant_read(&table, &source, range, LONG_TTL, random_key_source).err(),
            Some(GrantError::OutOfRange)
        );
    }
    let grants: Vec<_> = (0..GRANTS_MAX)
        .map(|_| grant_read(&table, &source, 0..1, LONG_TTL, random_key_source).unwrap())
        .collect();
    assert_eq!(
        grant_read(&table, &source, 0..1, LONG_TTL, random_key_source).err(),
        Some(GrantError::TooMany)
    );
    let mut buffer = pool.try_lease(100).unwrap();
    buffer.fill(7);
    let grant_error = grant_write(&table, buffer, 0..100, LONG_TTL, random_key_source)
        .err()
        .unwrap();
    assert_eq!(
        (grant_error.error, &grant_error.buffer[..]),
        (GrantError::TooMany, &[7; 100][..])
    );
    let grant_error = grant_write(
        &table,
        grant_error.buffer,
        0..101,
        LONG_TTL,
        random_key_source,
    )
    .err()
    .unwrap();
    assert_eq!(
        (grant_error.error, &grant_error.buffer[..]),
        (GrantError::OutOfRange, &[7; 100][..])
    );
    drop(grants);
    assert!(grant_read(&table, &source, 0..1, LONG_TTL, random_key_source).is_ok());
}

proptest! {
    /// An access succeeds only if it lies within the granted range and has the granted access
    /// right. A successful WRITE targets the correct bytes of the buffer.
    #[test]
    fn bounds_are_exact(start in 0usize..4096, length in 0usize..4096, offset in -4200i64..4200, bytes in 0u32..4200) {
        let end = (start + length).min(4096);
        let (_pool, table, grant) = new_table_with_write_grant(start..end);
        let remote = grant.remote();
        let address = remote.address.wrapping_add_signed(offset);
        let is_in_bounds = offset >= 0 && offset + i64::from(bytes) <= (end - start) as i64;
        let incoming = table.begin_write(remote.key, address, bytes);
        prop_assert_eq!(incoming.is_ok(), is_in_bounds);
        if let Ok(mut incoming) = incoming {
            prop_assert_eq!(incoming.range.clone(), start + offset as usize..start + offset as usize + bytes as usize);
            prop_assert_eq!(incoming.bytes_mut().len(), bytes as usize);
        }
        prop_assert!(table.begin_read(remote.key, address, bytes).is_err());
        prop_assert!(table.begin_write(remote.key ^ 1, remote.address, 1).is_err());
    }
}
