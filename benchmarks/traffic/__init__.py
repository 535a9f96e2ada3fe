"""What does it send, how fast, and what does that reveal?"""
