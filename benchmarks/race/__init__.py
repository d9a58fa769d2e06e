"""`auto` races against tuned rivals behind slow links."""
