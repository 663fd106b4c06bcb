package cluster

import (
	"testing"

	"vmctl/node/records"
	"vmctl/store"
)

func TestIncompleteRecordIsLeftOutForAnOlderNode(t *testing.T) {
	all := newSharedRecords(map[string]*store.Row[records.Guest]{
		"whole": {Value: records.Guest{Version: 1}}, "withheld": {Value: records.Guest{Version: 1, LacksSecrets: true}},
	}, nil, nil, nil)
	message, err := all.delta(nil, false)
	if err != nil {
		t.Fatal(err)
	}

	all.omitIncomplete(&message)
	if _, isSent := message.Guests["whole"]; !isSent || len(message.Guests) != 1 || message.hasUnsent(nil) {
		t.Errorf("the message is %+v", message)
	}
	if len(all.versions) != 2 {
		t.Error("the other nodes no longer hear of the record")
	}
}
