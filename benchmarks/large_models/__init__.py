"""What does it cost to encode and exchange about 100 million weights and more?"""
