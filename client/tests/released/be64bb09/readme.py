import numpy as np
import tenfour

# Keys: AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY.
client = tenfour.Client("tcp:127.0.0.1:9100", http="http://127.0.0.1:9000")

client.create_bucket("photos")
client.put_object("photos", "hello", b"hello", metadata={"from": "me"})
client.get_object("photos", "hello")  # b'hello'
client.get_object("photos", "hello", start=1, stop=3)  # b'el'
client.get_object("photos", "hello", start=-2)  # b'lo'
client.head_object("photos", "hello").metadata  # {'from': 'me'}

weights = np.asfortranarray(np.random.rand(1024, 1024))
client.create_bucket("training")
client.put_object_numpy("training", "step-1/weights", weights)
client.get_object_numpy("training", "step-1/weights")  # the same dtype, shape and order
client.get_object_into("training", "step-1/weights", weights)  # into existing memory

for entry in client.list_objects("training", "step-1/"):
    print(entry.key, entry.size)
client.delete_object("photos", "hello")

# Where the bucket keeps versions:
old = client.put_object("photos", "hello", b"hello").version_id
client.get_object("photos", "hello", version_id=old)
for version in client.list_object_versions("photos"):
    print(version.key, version.version_id, version.is_latest, version.is_marker)
