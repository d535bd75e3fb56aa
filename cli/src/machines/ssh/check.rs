//! The SSH provider's part of the setup checks.

use async_trait::async_trait;

use super::SshProvider;
use super::survey::{MachineSurvey, SurveyScope};
use crate::error::CliError;
use crate::machines::checks::{Finding, Setup, SetupCheck};

/// The machines of an order, or else those in the configuration.
pub(in crate::machines) struct SshSetup<'a> {
    provider: Result<&'a SshProvider, CliError>,
    order: Option<&'a SurveyScope<'a>>,
    /// The findings so far. An order installs from them, so that no machine is asked twice.
    pub(super) survey: MachineSurvey,
}

impl<'a> SshSetup<'a> {
    pub(in crate::machines) fn new(
        provider: Result<&'a SshProvider, CliError>,
        order: Option<&'a SurveyScope<'a>>,
    ) -> Self {
        Self { provider, order, survey: MachineSurvey::default() }
    }
}

#[async_trait(?Send)]
impl Setup for SshSetup<'_> {
    async fn check(&mut self, check: SetupCheck) -> Result<Finding, CliError> {
        Ok(match (check, self.order) {
            (SetupCheck::EachMachine, Some(scope)) => {
                self.survey = self.provider.clone()?.survey(scope).await?;
                Finding::Pass("the machines can be used".to_owned())
            }
            (SetupCheck::EachMachine, None) => {
                Finding::Each(self.provider.clone()?.survey_configured(&mut self.survey).await)
            }
            (SetupCheck::MachineCompatibility, order) if self.survey.plans().count() > 1 => {
                match self.survey.reject_duplicates().and_then(|()| self.survey.architecture(None)) {
                    Ok(_) => Finding::Pass("the machines are distinct, and have one architecture".to_owned()),
                    // The configured machines may be meant for several forests.
                    Err(error) if order.is_none() => Finding::Warn(error.message),
                    Err(error) => return Err(error),
                }
            }
            _ => Finding::NotApplicable,
        })
    }
}
