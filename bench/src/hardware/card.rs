//! The checks of an RDMA card.

use super::{BLOCK_BYTES, Measurement, MissingHardware, Setup, compare, random_block};
use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use std::net::SocketAddr;
use std::time::Duration;
use tenfour_rdma::{
    ClusterKey, ConnectOptions, Connection, Domain, DomainConfig, Endpoint, ForeignConfig,
    ForeignDomain, ForeignError, Frozen, GRANT_TTL_UNLIMITED, Pool, Provider, Received, Remote,
    Tunables,
};

/// Number of transfers in flight when a rate is measured.
pub(super) const DEPTH: usize = 8;
const POOL_BYTES: usize = (DEPTH + 4) * BLOCK_BYTES;
const MESSAGE_BYTES: usize = 4096;

/// Both ends of a `verbs` connection. The initiator posts operations on the target's memory.
pub(super) struct Loopback {
    pub(super) initiator: Connection,
    pub(super) target: Connection,
}

impl Loopback {
    pub(super) async fn connect(setup: &Setup) -> Result<Self> {
        let address = SocketAddr::new(setup.rdma_address()?, 0);
        let config = DomainConfig::new(
            Provider::Verbs,
            "hardware",
            ClusterKey::generate(),
            POOL_BYTES,
        );
        let initiator_domain = Domain::open(config.clone())?;
        let mut listener = Domain::open(config)?
            .listen(&Endpoint::Verbs(address))
            .await?;
        let endpoint = listener.local_endpoint();
        let (initiator, target) = tokio::try_join!(
            async {
                anyhow::Ok(
                    initiator_domain
                        .connect(&endpoint, ConnectOptions::default())
                        .await?,
                )
            },
            async { Ok(listener.accept().await?.accept(Vec::new()).await?) }
        )?;
        Ok(Self { initiator, target })
    }

    /// Times WRITEs of `source` to `destination`.
    pub(super) async fn time_writes(
        &self,
        setup: &Setup,
        source: &Frozen,
        destination: Remote,
    ) -> Result<Duration> {
        setup
            .time(DEPTH, async || {
                Ok(self
                    .initiator
                    .write(source.clone(), destination, None)
                    .await?)
            })
            .await
    }

    /// Checks that `source` holds `expected`, and times READs of it.
    pub(super) async fn time_reads(
        &self,
        setup: &Setup,
        source: Remote,
        expected: &[u8],
    ) -> Result<Duration> {
        let read = async || {
            let buffer = self.initiator.pool().lease(BLOCK_BYTES).await?;
            anyhow::Ok(self.initiator.read(buffer, source).await?)
        };
        compare("a READ", &read().await?, expected)?;
        setup.time(DEPTH, async || read().await.map(drop)).await
    }

    /// Times the shortest round trip through the card.
    async fn time_empty_write(&self, setup: &Setup) -> Result<Duration> {
        let nothing = copy_to_pool(self.initiator.pool(), &[]).await?;
        let nowhere = Remote {
            address: 0,
            bytes: 0,
            key: 0,
        };
        setup
            .time(1, async || {
                Ok(self.initiator.write(nothing.clone(), nowhere, None).await?)
            })
            .await
    }
}

pub(super) async fn copy_to_pool(pool: &Pool, data: &[u8]) -> Result<Frozen> {
    let mut buffer = pool.lease(data.len()).await?;
    buffer.copy_from_slice(data);
    Ok(buffer.freeze())
}

pub(super) async fn check_verbs(setup: &Setup) -> Result<Vec<Measurement>> {
    let loopback = Loopback::connect(setup).await?;
    let Loopback { initiator, target } = &loopback;
    let mut measurements = Vec::new();
    let own_memory = target.pool().adopt_bytes(vec![0; BLOCK_BYTES].into());
    for (write_name, read_name, buffer) in [
        (
            "WRITE to the pool",
            "READ from the pool",
            target.pool().lease(BLOCK_BYTES).await?,
        ),
        (
            "WRITE to a program's memory",
            "READ from a program's memory",
            own_memory,
        ),
    ] {
        let data = random_block();
        let grant = target.grant_write(buffer, 0..BLOCK_BYTES, GRANT_TTL_UNLIMITED)?;
        let source = copy_to_pool(initiator.pool(), &data).await?;
        measurements.push(setup.transfer(
            write_name,
            loopback.time_writes(setup, &source, grant.remote()).await?,
        ));
        let written = grant.seal().await;
        compare(write_name, &written, &data)?;
        let grant = target.grant_read(
            written.into_buffer().freeze(),
            0..BLOCK_BYTES,
            GRANT_TTL_UNLIMITED,
        )?;
        measurements.push(setup.transfer(
            read_name,
            loopback.time_reads(setup, grant.remote(), &data).await?,
        ));
    }
    let message = Bytes::from(random_block()).slice(..MESSAGE_BYTES);
    let send = async || {
        initiator.send(message.clone()).await?;
        match target.recv().await? {
            Received::Message(received) => compare("a SEND", &received, &message),
            Received::Immediate { .. } => bail!("a SEND arrived as immediate data"),
        }
    };
    measurements.push(Measurement {
        operation: "SEND of 4 KiB",
        bytes: None,
        time: setup.time(1, send).await?,
        floor_name: "empty WRITE",
        floor_time: Some(loopback.time_empty_write(setup).await?),
    });
    Ok(measurements)
}

pub(super) async fn check_windows(setup: &Setup) -> Result<Vec<Measurement>> {
    let loopback = Loopback::connect(setup).await?;
    let Loopback { initiator, target } = &loopback;
    let grant = async || {
        let buffer = target.pool().lease(BLOCK_BYTES).await?;
        anyhow::Ok(target.grant_write(buffer, 0..BLOCK_BYTES, GRANT_TTL_UNLIMITED)?)
    };
    let grant_and_revoke = async || {
        grant().await?.seal().await;
        Ok(())
    };
    let measurement = Measurement {
        operation: "grant and revoke 1 MiB",
        bytes: None,
        time: setup.time(1, grant_and_revoke).await?,
        floor_name: "two empty WRITEs",
        floor_time: Some(2 * loopback.time_empty_write(setup).await?),
    };
    let data = random_block();
    let grant = grant().await?;
    let destination = grant.remote();
    initiator
        .write(
            copy_to_pool(initiator.pool(), &data).await?,
            destination,
            None,
        )
        .await?;
    let sealed = grant.seal().await;
    compare("a WRITE through a reused window", &sealed, &data)?;
    let late_data = copy_to_pool(initiator.pool(), &random_block()).await?;
    let late_write = initiator.write(late_data, destination, None).await;
    ensure!(
        late_write.is_err() && sealed[..] == data[..],
        "the card accepted a WRITE with a revoked key"
    );
    Ok(vec![measurement])
}

pub(super) async fn check_dc(setup: &Setup) -> Result<Vec<Measurement>> {
    let domain = ForeignDomain::open(ForeignConfig {
        name: "hardware".to_owned(),
        pool_bytes: POOL_BYTES,
        address: Some(setup.rdma_address()?),
        tunables: Tunables::default(),
    })?;
    let target = match domain.create_dc_target(BLOCK_BYTES) {
        Err(ForeignError::NotSupported(reason)) => bail!(MissingHardware(reason)),
        result => result.context("failed to create a DC target")?,
    };
    let initiator = domain.connect_dc_target(&target.target).await?;
    let data = random_block();
    let source = copy_to_pool(domain.pool(), &data).await?;
    let write = async || {
        Ok(initiator
            .post_write(source.clone(), target.address, None)
            .await?
            .wait()
            .await?)
    };
    let write_time = setup.time(DEPTH, write).await?;
    let read = async || {
        let buffer = domain.pool().lease(BLOCK_BYTES).await?;
        anyhow::Ok(
            initiator
                .post_read(buffer, BLOCK_BYTES, target.address)
                .await?
                .wait()
                .await?,
        )
    };
    compare("a WRITE and a READ", &read().await?, &data)?;
    let read_time = setup.time(DEPTH, async || read().await.map(drop)).await?;
    Ok(vec![
        setup.transfer("WRITE", write_time),
        setup.transfer("READ", read_time),
    ])
}
