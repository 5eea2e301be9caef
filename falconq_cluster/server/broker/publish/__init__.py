"""The publish path: admission, coalescing, planning and submission."""
