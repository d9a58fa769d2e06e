"""Study: the memory that each method adds to a rank."""
