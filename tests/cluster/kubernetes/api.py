"""An API server in memory."""


class Api(dict):
    def get(self, kind, name):
        return super().get((kind, name))

    def create(self, kind, content):
        self.setdefault((kind, content["metadata"]["name"]), content)

    def delete(self, kind, name, uid):
        if self[kind, name]["metadata"]["uid"] == uid:
            self[kind, name]["metadata"]["deletionTimestamp"] = "now"

    def patch(self, kind, name, changes):
        for field, entries in changes.items():
            self[kind, name].setdefault(field, {}).update(entries)
