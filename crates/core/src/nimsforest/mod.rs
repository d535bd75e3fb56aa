//! What both programs know about the application inside NimsForest (e437216). The module is pure.

pub mod built_in;
pub mod forest_yaml;
