"""The commands of each data type, with their rows. They share a layer and an extension with `handlers`."""
