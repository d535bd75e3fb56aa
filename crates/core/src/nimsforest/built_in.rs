//! The components that are compiled into NimsForest. They run whatever its forest.yaml says.

/// A built-in tree, or one subscription of a built-in nim.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BuiltInComponent {
    /// The name under which it logs.
    pub name: &'static str,
    /// The filter of the subjects that it receives.
    pub input: &'static str,
    /// The subjects on which it publishes.
    pub outputs: &'static [&'static str],
}

impl BuiltInComponent {
    /// Returns the name under which the health report has its results.
    #[must_use]
    pub fn label(&self) -> String {
        format!("{} for {}", self.name, self.input)
    }
}

/// The built-in trees. Each has its own consumer on `RIVER`.
pub const BUILT_IN_TREES: [BuiltInComponent; 2] = [
    component("PaymentTree", "river.stripe.webhook", &["payment.completed", "payment.failed"]),
    component(
        "GeneralTree",
        "river.general.>",
        &["data.received", "status.update", "notification.required", "general.event"],
    ),
];

/// The subscriptions of the built-in nims.
pub const BUILT_IN_NIMS: [BuiltInComponent; 6] = [
    component("AfterSalesNim", "payment.completed", &["followup.required", "email.send"]),
    component("AfterSalesNim", "payment.failed", &["followup.required"]),
    component("GeneralNim", "data.received", &["data.processed"]),
    component("GeneralNim", "status.update", &[]),
    component("GeneralNim", "notification.required", &["notification.send.immediate"]),
    component("GeneralNim", "general.>", &[]),
];

const fn component(
    name: &'static str,
    input: &'static str,
    outputs: &'static [&'static str],
) -> BuiltInComponent {
    BuiltInComponent { name, input, outputs }
}
