"""What does it survive?"""
