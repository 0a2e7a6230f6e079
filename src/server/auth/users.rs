//! Looks up the grant of a password, a token or a client certificate.
//!
//! A bcrypt check takes about 50 ms of CPU by design. Verified passwords are therefore cached by their SHA-256 digest,
//! and only one check runs at a time, so that wrong guesses cannot starve legitimate clients.

use super::{Field, grant::Grant};
use crate::server::tls::certificate::Names;
use anyhow::{bail, ensure};
use config::Secret;
use model::env::Spawn;
use sha2::{Digest, Sha256};
use std::collections::{HashMap, HashSet};
use tracing_mutex::parkinglot::Mutex;

/// The capacity of the cache of verified passwords.
const VERIFIED_MAX: usize = 1_000;

/// The maximum length of a user name or password. Longer ones are rejected without a bcrypt check, which reads only 72
/// bytes anyway.
const CREDENTIAL_BYTES_MAX: usize = 1_024;

type Sum = [u8; 32];

/// What identifies a credential.
#[derive(PartialEq, Eq, Hash)]
pub(super) enum Identity {
    User(String),
    /// The token's hash, so that the duration of a lookup reveals nothing about the token.
    Token(Sum),
    /// A name in a client certificate: the value of a subject field, or a subject alternative name if the field is
    /// `None`.
    Certificate(Option<Field>, String),
}

/// All configured credentials.
#[derive(Default)]
pub(super) struct Users {
    /// bcrypt hashes by user name.
    pub(super) passwords: HashMap<String, Secret>,
    grants: HashMap<Identity, Grant>,
    verified: Mutex<HashSet<Sum>>,
    /// A lock that is held during a bcrypt check, so that only one runs at a time.
    checking: tokio::sync::Mutex<()>,
}

impl Users {
    pub(super) fn add(&mut self, identity: Identity, grant: Grant) -> anyhow::Result<()> {
        ensure!(
            self.grants.insert(identity, grant).is_none(),
            "the credential is listed twice"
        );
        Ok(())
    }

    /// Returns whether no credentials are configured, in which case requests need none.
    pub(super) fn is_empty(&self) -> bool {
        self.grants.is_empty()
    }

    /// Fails if a credential has lost `roles`, `tenants` or `selector` since `previous`, which would widen its access.
    pub(super) fn ensure_keeps_restrictions(&self, previous: &Users) -> anyhow::Result<()> {
        for (identity, grant) in &self.grants {
            if let Some(key) = previous
                .grants
                .get(identity)
                .and_then(|previous| grant.dropped_key(previous))
            {
                bail!(
                    "removing {key} from {:?} needs a restart; to widen its access, list the new values",
                    grant.name
                );
            }
        }
        Ok(())
    }

    pub(super) fn bearer(&self, token: &Secret) -> Option<&Grant> {
        self.grants.get(&Identity::Token(sum(&[token.expose().as_bytes()])))
    }

    /// The most specific entry that matches a verified certificate.
    pub(super) fn certificate(&self, names: &Names) -> Option<&Grant> {
        let alternatives = names.alternatives.iter().map(|name| (None, name));
        let mut all = alternatives.chain(names.subject.iter().map(|(field, value)| (Some(*field), value)));
        all.find_map(|(field, value)| self.grants.get(&Identity::Certificate(field, value.clone())))
    }

    pub(super) async fn user(&self, user: &str, password: &Secret, spawn: &dyn Spawn) -> Option<&Grant> {
        let is_correct = self.is_correct(user, password.expose(), spawn).await;
        self.grants.get(&Identity::User(user.to_owned())).filter(|_| is_correct)
    }

    /// Returns whether `password` is correct for `user`.
    async fn is_correct(&self, user: &str, password: &str, spawn: &dyn Spawn) -> bool {
        if user.len() > CREDENTIAL_BYTES_MAX || password.len() > CREDENTIAL_BYTES_MAX {
            return false;
        }
        // Check an unknown user against some other hash, so that timing does not reveal which users exist.
        let known = self.passwords.get(user);
        let Some(hash) = known.or_else(|| self.passwords.values().next()).cloned() else {
            return false;
        };
        let key = sum(&[user.as_bytes(), password.as_bytes(), hash.expose().as_bytes()]);
        if known.is_some() && self.verified.lock().contains(&key) {
            return true;
        }
        let _checking = self.checking.lock().await;
        let password = password.to_owned();
        let check = move || bcrypt::verify(password, hash.expose()).unwrap_or(false);
        let is_correct = spawn.run_blocking("bcrypt", check).await == Some(true) && known.is_some();
        if is_correct {
            let mut verified = self.verified.lock();
            if verified.len() >= VERIFIED_MAX {
                verified.clear();
            }
            verified.insert(key);
        }
        is_correct
    }
}

/// Returns the SHA-256 digest of `texts`. Several texts are length-prefixed, so that their boundaries are unambiguous.
pub(super) fn sum(texts: &[&[u8]]) -> Sum {
    let mut hash = Sha256::new();
    match texts {
        [only] => hash.update(only),
        texts => texts.iter().for_each(|text| {
            hash.update((text.len() as u64).to_le_bytes());
            hash.update(text);
        }),
    }
    hash.finalize().into()
}
