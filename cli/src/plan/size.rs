//! Refuses a plan whose result the nodes could not read.

use forest_basics::reason::Reason;
use serde_json::json;

use crate::error::CliError;
use crate::plan::Plan;
use crate::plan::summary::ChangeAction;

/// The agents read one page of `/jsz`, which has 1,024 accounts.
const MAX_ACCOUNTS: usize = 1000;

impl Plan {
    /// Fails with `not_supported` if the plan makes the signed document too large. A plan that only removes something,
    /// or that changes the members, may use the reserve.
    pub(crate) fn check_size(&self) -> Result<(), CliError> {
        let Self { document, summary, .. } = self;
        let may_grow = summary.changes.iter().any(|change| {
            matches!(change.action, ChangeAction::Plant | ChangeAction::Add | ChangeAction::Change)
                && document.membership.members.iter().all(|member| member.id.as_str() != change.subject)
        });
        let recorded: Vec<_> = self.operations.iter().filter(|operation| operation.is_recorded()).collect();
        let accounts = document.server_accounts().len();

        let (problem, next) = if accounts > MAX_ACCOUNTS {
            let problem = format!(
                "the forest would have {accounts} accounts, including removed ones, but the limit is {MAX_ACCOUNTS}"
            );
            (problem, "put the new accounts in another forest")
        } else if may_grow && let Err(cause) = document.check_planned_size(json!(recorded)) {
            let next = "use fewer users, variables or files, or take streams out of the spec and keep them with \
                --keep-undeclared";
            (format!("the signed document would be {cause}"), next)
        } else {
            return Ok(());
        };
        Err(CliError::new(Reason::NotSupported, format!("{problem}; nothing was changed")).with_next(next))
    }
}
