//! Measures single-core AES-256-GCM throughput in two ways: with the gateway's own encryption code,
//! and with `openssl speed`.
//!
//! The gateway encrypts each stripe (the unit of erasure coding) in chunks called packages.

use anyhow::{Context, Result};
use std::hint::black_box;
use std::process::Command;
use std::time::{Duration, Instant};
use tenfour_encryption::{DataKey, PACKAGE_BYTES, PACKAGE_PLAINTEXT_BYTES, plaintext_bytes};
use tenfour_types::limits::STRIPE_DATA_BYTES_MAX;
use tenfour_types::{Extent, LeaseId, MetaGroupId, StripeId};

/// Plaintext bytes in a full stripe.
const STRIPE_PLAINTEXT_BYTES: usize = plaintext_bytes(STRIPE_DATA_BYTES_MAX);
const STRIPE_ID: StripeId = StripeId {
    meta_group: MetaGroupId(1),
    lease: LeaseId(1),
    counter: 1,
};
const RUN_DURATION: Duration = Duration::from_millis(250);

/// Single-core AES-256-GCM throughput.
#[derive(Clone, Copy, Debug)]
pub(super) struct CipherThroughput {
    pub(super) encrypt_bytes_per_second: f64,
    pub(super) decrypt_bytes_per_second: f64,
    /// `None` if `openssl` is not installed.
    pub(super) openssl_bytes_per_second: Option<f64>,
}

impl CipherThroughput {
    /// Measures all three rates, which takes about 1.5 s on one core.
    pub(super) fn measure() -> Result<Self> {
        Ok(Self {
            encrypt_bytes_per_second: measure_encrypt()?,
            decrypt_bytes_per_second: measure_decrypt()?,
            openssl_bytes_per_second: measure_openssl(),
        })
    }
}

/// Calls `process_stripe` repeatedly for `RUN_DURATION`, and returns bytes per second. Each call
/// must process one full stripe.
fn measure_bytes_per_second(mut process_stripe: impl FnMut() -> Result<()>) -> Result<f64> {
    let start_time = Instant::now();
    let mut total_bytes = 0;
    while start_time.elapsed() < RUN_DURATION {
        process_stripe()?;
        total_bytes += STRIPE_PLAINTEXT_BYTES;
    }
    Ok(total_bytes as f64 / start_time.elapsed().as_secs_f64())
}

/// Encrypts from a receive buffer into a stripe, as a PUT does.
fn measure_encrypt() -> Result<f64> {
    let key = DataKey::random();
    let plaintext = vec![7; PACKAGE_PLAINTEXT_BYTES];
    let mut stripe = vec![1; STRIPE_DATA_BYTES_MAX];
    measure_bytes_per_second(|| {
        let mut encryptor = key.extent_encryptor(STRIPE_ID, 0);
        let mut package_buffers = stripe.chunks_mut(PACKAGE_BYTES).peekable();
        while let Some(package_buffer) = package_buffers.next() {
            encryptor.encrypt_package_into(
                &plaintext,
                package_buffers.peek().is_none(),
                package_buffer,
            );
        }
        black_box(&stripe);
        Ok(())
    })
}

/// Decrypts a stripe that has been read into memory, as a GET does.
fn measure_decrypt() -> Result<f64> {
    let key = DataKey::random();
    let stripe = key
        .extent_encryptor(STRIPE_ID, 0)
        .encrypt_extent(&vec![7; STRIPE_PLAINTEXT_BYTES]);
    let extent = Extent {
        stripe: STRIPE_ID,
        offset: 0,
        bytes: STRIPE_PLAINTEXT_BYTES as u32,
    };
    let mut plaintext = vec![0; PACKAGE_PLAINTEXT_BYTES];
    measure_bytes_per_second(|| {
        let decryptor = key.extent_decryptor(&extent);
        for (package_number, package) in (0..).zip(stripe.chunks(PACKAGE_BYTES)) {
            decryptor
                .decrypt_package(package_number, package, &mut plaintext)
                .context(
                    "the cipher benchmark failed to decrypt data that it had just encrypted",
                )?;
            black_box(&plaintext);
        }
        Ok(())
    })
}

/// Returns OpenSSL's throughput in bytes per CPU second, with 16 KiB blocks.
fn measure_openssl() -> Option<f64> {
    let arguments = [
        "speed",
        "-mr",
        "-seconds",
        "1",
        "-bytes",
        "16384",
        "-evp",
        "aes-256-gcm",
    ];
    let output = Command::new("openssl").args(arguments).output().ok()?;
    parse_openssl_rate(&String::from_utf8_lossy(&output.stdout))
}

fn parse_openssl_rate(output: &str) -> Option<f64> {
    let line = output.lines().find(|line| line.starts_with("+F:"))?;
    line.rsplit(':')
        .next()?
        .trim()
        .parse()
        .ok()
        .filter(|rate| *rate > 0.0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_is_parsed_from_openssl_output() {
        assert_eq!(
            parse_openssl_rate("+H:16384\n+F:25:AES-256-GCM:3612344320.00\n"),
            Some(3_612_344_320.0)
        );
        assert_eq!(parse_openssl_rate("+F:25:AES-256-GCM:0.00\n"), None);
        assert_eq!(parse_openssl_rate("speed: Unknown option: -bytes\n"), None);
    }
}
