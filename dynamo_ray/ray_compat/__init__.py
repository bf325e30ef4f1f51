"""What differs between releases of Ray. Importing these modules does not load Ray."""
