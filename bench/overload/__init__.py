"""What a cluster does with four times the load that it can take, beside thousands of slow clients."""
