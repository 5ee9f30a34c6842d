"""Causes ordinary faults in real applications, and judges what the product tells the operator."""
