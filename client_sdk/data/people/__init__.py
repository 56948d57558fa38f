"""The identity of records: which examples belong to one person or are copies, and which set they are in."""
