"""The file by which a node recognises an old disk, and the steps that set its data aside."""
