//! The application inside NimsForest (e437216), as both programs know it. The module is pure.

pub mod built_in;
pub mod copies;
pub mod diff;
pub mod forest_yaml;
mod keys;
pub mod mistakes;
pub mod relayed_nim;
