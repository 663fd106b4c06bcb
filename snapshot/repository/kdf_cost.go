package repository

// UseCheapKDF makes new key slots worthless against guessing. It is for tests, which would spend most of their time in Argon2id,
// and must be called before any repository is created.
func UseCheapKDF() { defaultKDF.Passes, defaultKDF.Memory = 1, 64 }
