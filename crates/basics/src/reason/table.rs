//! The macro that turns the table of reason codes into [`Reason`](super::Reason) and its lookups.

macro_rules! reasons {
    ($(
        section $title:literal;
        $($(#[doc = $meaning:literal])+ $variant:ident = $code:literal, $remedy:literal;)+
    )+) => {
        /// The cause of a warning or failure in a health check, a reconcile step or a command.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Reason {
            $($($(#[doc = $meaning])+ $variant,)+)+
        }

        impl Reason {
            /// All reason codes, in the order of the documentation.
            pub const ALL: &[Reason] = &[$($(Reason::$variant,)+)+];

            /// The sections of the documentation, each with its title and its reason codes.
            pub const SECTIONS: &[(&str, &[Reason])] = &[$(($title, &[$(Reason::$variant,)+]),)+];

            /// Returns the stable snake_case code of the failure reason.
            #[must_use]
            pub fn code(self) -> &'static str {
                match self { $($(Reason::$variant => $code,)+)+ }
            }

            /// Returns the failure reason with this code, if there is one.
            #[must_use]
            pub fn from_code(code: &str) -> Option<Self> {
                Self::ALL.iter().copied().find(|reason| reason.code() == code)
            }

            /// Returns a sentence that explains the failure reason.
            #[must_use]
            pub fn meaning(self) -> &'static str {
                match self { $($(Reason::$variant => concat!($($meaning),+),)+)+ }
            }

            /// Returns the suggested action for the operator, as a sentence without a final period.
            #[must_use]
            pub const fn remedy(self) -> &'static str {
                match self { $($(Reason::$variant => $remedy,)+)+ }
            }
        }
    };
}

pub(super) use reasons;
