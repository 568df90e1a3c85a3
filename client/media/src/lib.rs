//! Offline media: DICOM file-sets in BagIt bags.
