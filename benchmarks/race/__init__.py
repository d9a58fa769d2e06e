"""Study: seconds to the same accuracy behind slow and fast networks."""
