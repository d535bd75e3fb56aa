//! What both programs know about the application inside NimsForest (e437216). The module is pure.

pub mod built_in;
pub mod diff;
pub mod forest_yaml;
mod keys;
pub mod mistakes;
