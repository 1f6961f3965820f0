"""The data types, one in each folder. They share a layer and an extension with `everwrite.keys`."""
