package repository

type modelSnapshot struct {
	guest    int
	content  []byte
	snapshot Snapshot
}
