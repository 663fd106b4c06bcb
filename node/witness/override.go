package witness

import (
	"crypto/hmac"
	"crypto/rand"
	"crypto/sha256"
	"errors"
	"fmt"
	"maps"
	"os"
	"path/filepath"
	"slices"

	"vmctl/node/model"
	"vmctl/node/transport"
	"vmctl/node/transport/keyring"
	"vmctl/store"
)

// overrideFile holds the key from which the tokens for single clusters are derived. Such a token replaces that cluster's pins, which a
// stolen host may have changed first. The key is replaced after each use.
const overrideFile = "override-key"

const overrideKeySize = 32

func readOverrideKey(stateDir string) ([]byte, error) {
	key, err := os.ReadFile(filepath.Join(stateDir, overrideFile))
	if err == nil && len(key) != overrideKeySize {
		err = errors.New("the file is damaged")
	}
	if err != nil {
		return nil, fmt.Errorf("read the witness's key for the tokens of clusters: %w; restart the witness", err)
	}
	return key, nil
}

func (w *witnessServer) newOverrideKey() error {
	key := make([]byte, overrideKeySize)
	_, _ = rand.Read(key) // it never fails
	return w.writeSecret(overrideFile, key)
}

// overrideSecret takes a cluster's name or its ID.
func overrideSecret(key []byte, cluster string) []byte {
	mac := hmac.New(sha256.New, key)
	mac.Write([]byte(cluster))
	return mac.Sum(nil)
}

// isOverride reports whether a request has the token for its own, enrolled cluster.
func (w *witnessServer) isOverride(request transport.WitnessEnrolRequest, enrolledName string) (bool, error) {
	key, err := readOverrideKey(w.config.StateDir)
	if err != nil || hmac.Equal(request.Secret, overrideSecret(key, request.Cluster)) {
		return err == nil, err
	}
	if !hmac.Equal(request.Secret, overrideSecret(key, enrolledName)) {
		return false, nil
	}
	err = w.db.View(func(tx *store.Tx) error {
		rows, err := clusterTable.List(tx, "")
		if slices.ContainsFunc(rows, func(row store.Row[clusterRecord]) bool {
			return row.Value.Name == enrolledName && row.Key != request.Cluster
		}) {
			return refuse(model.Conflict, "the witness serves several clusters of this name; get a token with `vmctl witness token --cluster "+request.Cluster+"`")
		}
		return err
	})
	return err == nil, err
}

// override replaces a cluster's pins with those of the request. The caller must hold enrolMu.
func (w *witnessServer) override(request transport.WitnessEnrolRequest, record clusterRecord) error {
	unchanged := record.Pins.Live()
	maps.DeleteFunc(unchanged, func(node string, pin keyring.Pin) bool { return !pin.IsSameKey(request.Pins[node]) })
	record.Trust = request.Trust()
	if err := w.newOverrideKey(); err != nil {
		return err
	}
	if err := w.storeClusterRecord(request.Cluster, record); err != nil {
		return err
	}
	w.config.Log.Warn("pins replaced with a token", "cluster", record.Name, "id", request.Cluster)
	return w.gate.ForgetOtherHosts(request.Cluster, unchanged)
}
