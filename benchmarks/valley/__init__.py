"""Study: the accuracy of DPPF and others with right and wrong labels."""
