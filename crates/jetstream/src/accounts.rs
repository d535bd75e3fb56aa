//! Lets one client reach the streams of every account, by their [qualified names](forest_core::nats::account).
//!
//! The system account can list all streams, but can neither read nor change them. The agent therefore has a login in each
//! account, and a client of the default account connects to the others when it first needs them.

use std::sync::Arc;

use forest_core::nats::account::{DEFAULT_ACCOUNT, split_qualified};

use crate::api::API_REQUEST_TIMEOUT;
use crate::client::{AccountLogins, NatsClient, OtherAccounts};
use crate::error::{NatsResult, NatsServerRequestError};

impl NatsClient {
    /// Lets this client of the default account reach the accounts in `logins`.
    #[must_use]
    pub fn with_accounts(mut self, logins: Option<AccountLogins>) -> Self {
        self.other_accounts.logins = logins.map(Arc::new);
        self
    }

    /// Returns the names of the accounts that this client can reach. It knows its own as the default account.
    pub fn accounts(&self) -> impl Iterator<Item = &str> {
        let others = self.other_accounts.logins.iter().flat_map(|logins| &logins.accounts);
        [DEFAULT_ACCOUNT].into_iter().chain(others.map(String::as_str))
    }

    /// Returns a client of `account`.
    ///
    /// # Errors
    /// Fails if this client has no login there, or if the server cannot be reached or has not loaded the account.
    pub async fn in_account(&self, account: &str) -> NatsResult<Self> {
        if account == DEFAULT_ACCOUNT {
            return Ok(self.clone());
        }

        let OtherAccounts { logins, connections } = &self.other_accounts;
        let Some(logins) = logins.as_ref().filter(|logins| logins.accounts.contains(account)) else {
            return Err(NatsServerRequestError::new(
                format!("account {account}"),
                "the forest has no such account",
            ));
        };

        let mut connections = connections.lock().await;
        if let Some(client) = connections.get(account).filter(|client| client.is_connected()) {
            return Ok(client.clone());
        }

        // Unboxed, the connection attempt would be part of the future of every request.
        let client = Box::pin(self.connect_again(&logins.key, account, API_REQUEST_TIMEOUT)).await?;
        connections.insert(account.to_owned(), client.clone());
        Ok(client)
    }

    /// Returns a client of the account of `stream`, and the name that the stream has there.
    ///
    /// # Errors
    /// Fails like [`Self::in_account`].
    pub async fn resolve<'a>(&self, stream: &'a str) -> NatsResult<(Self, &'a str)> {
        let (account, name) = split_qualified(stream);
        Ok((self.in_account(account).await?, name))
    }
}
